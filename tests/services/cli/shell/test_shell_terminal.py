"""One session of `raylite shell` on a pseudo-terminal, checked by what the screen shows."""

import io
import json
import shutil
from contextlib import closing

import pytest
from tests.services.shell_terminal import Terminal
from tests.services.statements import ENDLESS

from raylite.cli.shell.pager import PagedOutput

UP, TAB, ENTER, CTRL_C, CTRL_D = "\x1b[A", "\t", "\r", "\x03", "\x04"


def pasted(text):
    return f"\x1b[200~{text}\x1b[201~"


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_session_on_a_terminal(tmp_path):
    history = tmp_path / "history"
    history.write_text('"CREATE TABLE orders (customer, qty);"\n')
    with closing(Terminal(history, {"query_seconds": 600, "transaction_idle_seconds": 1})) as terminal:
        # The history of an earlier shell, and a statement on two lines.
        terminal.wait_for_end("shop>")
        terminal.type(UP)
        terminal.wait_for_end("shop> CREATE TABLE orders (customer, qty);")
        terminal.type(f"{ENTER}INSERT INTO orders{ENTER}")
        terminal.wait_for_end("shop> INSERT INTO orders", " ...>")
        terminal.type(f"VALUES ('ada', 3), (char(27) || '[2J', NULL);{ENTER}")
        terminal.wait_for_end("(2 rows changed)", "shop>")

        # Completion, highlighting, and a result whose escape sequence stays text.
        terminal.type(f"SELECT * FROM ord{TAB}")
        terminal.wait_for_end("shop> SELECT * FROM orders")
        assert terminal.screen.buffer[terminal.screen.cursor.y][len("shop> ")].fg == "cyan"
        terminal.type(f";{ENTER}")
        terminal.wait_for_end(
            "customer |  qty", "---------+-----", "ada      |    3", "\\x1b[2J  | NULL", "(2 rows)", "shop>"
        )

        # Ctrl-C discards the input, and then cancels a statement.
        terminal.type("DROP TABLE orders;")
        terminal.wait_for_end("shop> DROP TABLE orders;")
        terminal.type(CTRL_C)
        terminal.wait_for_end("shop> DROP TABLE orders;", "shop>")
        terminal.type(pasted(f".print running\n{ENDLESS};") + ENTER)
        terminal.wait_for_end("running", "")
        terminal.type(CTRL_C)
        terminal.wait_for_end("Cancelled.", "shop>")

        # An idle transaction is lost, and the screen says so before the next key.
        terminal.type(f"BEGIN;{ENTER}")
        terminal.wait_for_text("timed out and was rolled back")
        terminal.wait_for_end("shop!>")
        terminal.type(f"DELETE FROM orders;{ENTER}")
        terminal.wait_for_text("idle for 1 s")
        terminal.wait_for_end("shop!>")
        terminal.type(f"ROLLBACK; SELECT count(*) AS n FROM orders;{ENTER}")
        terminal.wait_for_end("n", "-", "2", "(1 row)", "shop>")

        terminal.type(CTRL_D)
        assert terminal.wait_for_exit() == 0
    saved = [json.loads(line) for line in history.read_text().splitlines()]
    assert saved[1].startswith("INSERT INTO orders\nVALUES")


def numbers(count):
    return f"WITH c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT {count}) SELECT 'row ' || i FROM c;{ENTER}"


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not shutil.which("less"), reason="less is not installed")
def test_long_output_opens_in_the_pager(tmp_path, monkeypatch):
    monkeypatch.delenv("PAGER", raising=False)
    monkeypatch.delenv("LESS", raising=False)
    settings = {"transaction_idle_seconds": 600, "transaction_seconds": 600}
    with closing(Terminal(tmp_path / "history", settings)) as terminal:
        terminal.wait_for_end("shop>")
        terminal.type(numbers(50))
        terminal.wait_for_end("row 21", ":")
        terminal.type("G")
        terminal.wait_for_end("row 50", "(END)")
        terminal.type("q")
        terminal.wait_for_end("(50 rows)", "shop>")

        # Quitting discards the rest of a result that is larger than the pipe.
        terminal.type(numbers(200_000))
        terminal.wait_for_end("row 21", ":")
        terminal.type("q")
        terminal.wait_for_end("row 21", "shop>")

        terminal.type(f"BEGIN; {numbers(60)}")
        terminal.wait_for_end("row 60", "(60 rows)", "shop*>")
        terminal.type(pasted("ROLLBACK;\n.pager off\n") + numbers(70))
        terminal.wait_for_end("row 70", "(70 rows)", "shop>")
        terminal.type(CTRL_D)
        assert terminal.wait_for_exit() == 0


def test_output_is_printed_if_the_pager_cannot_start(tmp_path):
    screen, warnings = io.StringIO(), []
    with PagedOutput(screen, str(tmp_path / "missing"), warnings.append) as paged:
        paged.writelines(["row\n"] * 1000)
    assert screen.getvalue() == "row\n" * 1000
    assert [".pager off" in one for one in warnings] == [True]
