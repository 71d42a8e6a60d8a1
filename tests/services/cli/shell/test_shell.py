"""`raylite shell` in this process: scripts, dot commands, transactions, cancellation and completion."""

import asyncio
import gzip
import io
import signal
import sqlite3
import threading
from contextlib import closing, contextmanager, suppress
from unittest.mock import patch

import pytest
from prompt_toolkit.completion import CompleteEvent
from prompt_toolkit.document import Document
from tests.services.statements import ENDLESS
from tests.support.local_cli import cli

import raylite
from raylite.cli.shell import dot_commands, terminal
from raylite.cli.shell.completion import ShellCompleter
from raylite.cli.shell.connection import ShellConnection, TransactionState
from raylite.cli.shell.interpreter import ShellInterpreter
from raylite.cli.shell.printer import ShellResultPrinter
from raylite.client.process import process
from raylite.protocol import limits
from raylite.router.background import background
from raylite.router.query.request import QueryRequest

SCHEMA = """
    CREATE TABLE t (a UNIQUE);
    CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, "unit price" REAL);
    CREATE INDEX orders_customer ON orders (customer);
    CREATE TABLE items (item_order REFERENCES orders DEFERRABLE INITIALLY DEFERRED);
    INSERT INTO orders VALUES (1, 'ada', 2.5), (2, NULL, 4);
"""
# No test may pass because a time limit ended a statement or a transaction.
SETTINGS = {"query_seconds": 600, "transaction_idle_seconds": 600, "transaction_seconds": 3600}


@pytest.fixture(scope="module")
def system():
    with raylite.local(settings=SETTINGS, placement="dedicated"):
        database = raylite.connect("shop", create=True)
        database.exec(SCHEMA)
        yield database


@pytest.fixture
def shop(system, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield system
    system.exec("DELETE FROM t; DELETE FROM items; DROP TABLE IF EXISTS new")


@pytest.fixture
def shell(shop):
    """An interactive shell without its terminal."""
    made = ShellInterpreter(
        ShellConnection(shop), ShellResultPrinter(io.StringIO(), "csv"), is_interactive=True
    )
    yield made
    made.close()


def piped(script, *options, status=0):
    return cli("shell", "shop", *options, stdin=script, status=status)


def values(shop):
    return [a for (a,) in shop.prepare("SELECT a FROM t ORDER BY a").raw()]


def primary():
    return process.in_process_backend.local_system._actors_by_name["primary:shop"]


# Scripts


def test_piped_script_prints_only_results(shop):
    result = piped("INSERT INTO t\nVALUES (1);\n.mode csv\nSELECT a, a FROM t;\n.headers off\nSELECT 2")
    assert (result.stdout, result.stderr) == ("a,a\n1,1\n2\n", "")


def test_arguments_run_instead_of_standard_input(shop):
    commands = ["BEGIN", "INSERT INTO t VALUES (1)", "COMMIT", "SELECT a FROM t"]
    assert piped("SELECT 2;", "--mode", "jsonl", *commands).stdout == '{"a": 1}\n'


def test_unknown_database_is_not_created(shop):
    assert "shpo" in cli("shell", "shpo", ".tables", status=3).stderr
    assert "shpo" not in raylite.list_databases()


def test_script_stops_at_its_first_error_and_points_to_it(shop):
    result = piped("INSERT INTO t VALUES (1);\n\nSELECT 'é' FORM t;\nINSERT INTO t VALUES (2);", status=3)
    assert result.stderr.splitlines()[:3] == [
        'Error at line 3 of standard input: near "t": syntax error',
        "  SELECT 'é' FORM t;",
        "                  ^",
    ]
    assert values(shop) == [1]


def test_script_that_continues_after_an_error_still_fails(shop):
    piped(".bail off\nSELECT nothing;\n.nothing\nINSERT INTO t VALUES (2);", status=3)
    assert values(shop) == [2]


@pytest.mark.parametrize("end", ["", ".quit\nCOMMIT;", "INSERT INTO t VALUES (1);\nCOMMIT;"])
def test_script_that_ends_inside_a_transaction_fails_and_applies_nothing(shop, end):
    assert "rolled back" in piped(f"BEGIN;\nINSERT INTO t VALUES (1);\n{end}", status=3).stderr
    assert values(shop) == []


def test_quit_ends_the_script_with_its_status(shop):
    assert piped(".exit 7\nSELECT 1;", status=7).stdout == ""


@pytest.mark.slow
@pytest.mark.parametrize("stop", [BrokenPipeError, KeyboardInterrupt])
def test_rows_are_printed_before_the_query_ends_and_stopping_the_output_stops_it(shop, monkeypatch, stop):
    class Head(io.StringIO):
        def write(self, text):
            if self.getvalue().count("\n") == 3:
                raise stop
            return super().write(text)

    monkeypatch.setattr(limits, "CURSOR_BATCH_BYTES", 4096)
    monkeypatch.setattr(limits, "CURSOR_LEASE_SECONDS", 600.0)
    stdout = Head()
    script = ShellInterpreter(
        ShellConnection(shop), ShellResultPrinter(stdout, "table"), is_interactive=False
    )
    with suppress(BrokenPipeError):
        script.run_typed_input(ENDLESS.replace("max(i) FROM n", "i FROM n WHERE i < 20000"))
    assert stdout.getvalue().split() == ["i", "----", "1"]
    await_queries(lambda queries: not queries)


# Dot commands


def test_schema_commands(shop):
    assert piped(".tables").stdout == "items\norders\nt\n"
    assert piped(".tab ORD%;").stdout == "orders\n"
    assert piped(".tables nothing").stdout == ""
    assert piped(".indices orders").stdout == "orders_customer\n"
    assert piped(".schema orders").stdout.splitlines() == [line.strip() for line in SCHEMA.splitlines()[2:4]]
    assert "shop" in piped(".databases").stdout.split()


def test_schema_shows_uncommitted_objects_and_stays_valid_sql(shop):
    printed = piped("BEGIN;\nCREATE VIEW v AS SELECT 1 -- note\n;\nCREATE TABLE new (a);\n.schema\nROLLBACK;")
    with closing(sqlite3.connect(":memory:")) as copy:
        copy.executescript(printed.stdout)
        assert copy.execute("SELECT * FROM v LEFT JOIN new").fetchall() == [(1, None)]


def test_format_commands(shop):
    query = "SELECT id, customer FROM orders ORDER BY id;"
    assert piped(f".mode list\n.header off\n.nullvalue ''\n{query}").stdout == "1|ada\n2|\n"
    assert (
        piped(f".mode list\n.separator ', '\n.nullvalue -\n{query}").stdout == "id, customer\n1, ada\n2, -\n"
    )
    assert piped(".mode tabs\n.mode\n.mode box\n.mode\n.print a 'b  c'").stdout == "tsv\ntable\na b  c\n"
    counts = piped(f".changes on\n{query}\nINSERT INTO t VALUES (1);\n.timer on\nSELECT 1;").stderr
    assert counts.startswith("(2 rows)\n(1 row changed)\n(1 row, ")


def test_results_go_to_files(shop, tmp_path):
    script = ".once 'a b.csv'\n.mode csv\nSELECT 1 AS a;\nSELECT 2 AS b;\n"
    assert piped(f"{script}.output c\n.print 3\n.print 4\n.output\n.print 5").stdout == "b\n2\n5\n"
    assert [(tmp_path / name).read_text() for name in ("a b.csv", "c")] == ["a\n1\n", "3\n4\n"]


def test_read_runs_nested_files_and_names_the_failing_one(shop, tmp_path):
    (tmp_path / "outer.sql").write_text(".print it\\'s\n.read inner.gz\nINSERT INTO t VALUES (3);", "utf-16")
    (tmp_path / "inner.gz").write_bytes(
        gzip.compress(b"INSERT INTO t VALUES (1);\nINSERT INTO t VALUES (1);")
    )
    result = piped(".read outer.sql\nINSERT INTO t VALUES (4);", status=3)
    assert result.stderr.startswith("Error at line 2 of inner.gz: UNIQUE constraint failed")
    assert (result.stdout, values(shop)) == ("it's\n", [1])
    (tmp_path / "loop.sql").write_text(".read loop.sql")
    assert "reads itself" in piped(".read loop.sql", status=3).stderr


def test_dump_and_backup_can_be_imported(shop, tmp_path):
    shop.exec("CREATE TABLE new (a); INSERT INTO new VALUES ('tab\t, line\r\n and \x1b')")
    piped(".once new.sql\n.dump new\n.backup copy\nDROP TABLE new;\n.import new.sql")
    with closing(sqlite3.connect(tmp_path / "copy")) as copy:
        (saved,) = copy.execute("SELECT a FROM new").fetchone()
    assert saved == shop.prepare("SELECT a FROM new").first("a") == "tab\t, line\r\n and \x1b"


def test_import_loads_a_table(shop, tmp_path):
    (tmp_path / "rows.txt").write_text("zip,n\n01234,5\n")
    (tmp_path / "more.csv").write_text("99999,6\n")
    script = ".import --csv rows.txt new\n.import --no-header more.csv new\nSELECT * FROM new;"
    assert piped(script, "--mode", "jsonl").stdout == '{"zip": "01234", "n": 5}\n{"zip": "99999", "n": 6}\n'


def test_open_switches_the_database(shop):
    cli("shell", "other", "--create", ".open shop", "INSERT INTO t VALUES (1)")
    assert values(shop) == [1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "message"),
    [
        (".tabels", "Did you mean .tables?"),
        (".t", "Did you mean .tables or .timeout or .timer?"),
        (".", "Enter .help"),
        (".mode html", "Use one of: table"),
        (".headers", "Usage: .headers on|off"),
        (".timer maybe", "Usage: .timer on|off"),
        (".timeout soon", "Usage: .timeout"),
        (".quit 256", "Usage: .quit"),
        (".import --skip 1 a.csv t", "Usage: .import"),
        (".read 'a", "unclosed quote"),
        (".read a\0", "Usage: .read"),
        (".read missing.sql", "missing.sql"),
        (".once |less", "not supported"),
        (".open shpo", "shpo"),
        ("BEGIN;\n.import a.csv t", ".import inside a transaction is not allowed"),
        ("COMMIT;", "no transaction is active"),
        ('SELECT * FROM "\x1b[2J";', "no such table: \\x1b[2J"),
    ],
)
def test_invalid_command_is_explained(shop, script, message):
    stderr = piped(script, status=3).stderr
    assert message in stderr
    assert "\x1b" not in stderr


def test_typed_bytes_that_are_not_utf8_do_not_end_the_shell(shell, tmp_path, capsys):
    shell.run_typed_input("SELECT 'caf\udce9';")
    assert "cannot be encoded as UTF-8" in capsys.readouterr().err
    shell.run_typed_input(".once out.txt\n.print caf\udce9")
    assert (tmp_path / "out.txt").read_text() == "caf\\udce9\n"


def test_unwritable_output_file_fails(shop):
    assert "missing/a.csv: No such file" in piped(".output missing/a.csv\nSELECT 1;", status=1).stderr


def test_help_describes_every_command_within_80_columns(shop):
    lines = piped(
        "\n".join([".help", *(f".help {name}" for name in dot_commands.DOT_COMMANDS_BY_NAME)])
    ).stdout.splitlines()
    assert max(map(len, lines)) < 80
    assert all(one.usage in lines for one in dot_commands.DOT_COMMANDS_BY_NAME.values())


# Transactions


def test_transaction_survives_a_failed_statement(shop, shell):
    shell.run_typed_input(
        "BEGIN; INSERT INTO t VALUES (1); INSERT INTO t VALUES (1); INSERT INTO t VALUES (2);"
    )
    assert (shell.connection.transaction_state, values(shop)) == (TransactionState.OPEN, [])
    assert "Other writes wait" in terminal._transaction_status_line(shell)
    shell.run_typed_input("SAVEPOINT s; INSERT INTO t VALUES (3); ROLLBACK TO s; COMMIT;")
    assert (shell.connection.transaction_state, values(shop)) == (TransactionState.NONE, [1])


async def expire_transaction():
    transactions = primary()._dispatcher.transaction_manager
    (transaction,) = transactions._open.values()
    transaction.timeout_timer.cancel()
    transactions._on_transaction_timeout(transaction, transaction.idle_deadline)


@pytest.mark.parametrize("end", ["ROLLBACK;", "COMMIT;"])
def test_statements_after_an_idle_transaction_is_lost_are_not_committed(shop, shell, capsys, end):
    shell.run_typed_input("BEGIN; INSERT INTO t VALUES (1);")
    background.run(expire_transaction(), 60)
    for sql in ("INSERT INTO t VALUES (2);", "BEGIN;", "INSERT INTO t VALUES (3);"):
        capsys.readouterr()
        shell.run_typed_input(sql)
        assert capsys.readouterr().err == (
            "Error: The transaction was rolled back (the transaction was idle for 600 s "
            "(the setting `transaction_idle_seconds`)). "
            "None of its writes were applied. Enter ROLLBACK; and then run the whole transaction again.\n"
        )
    shell.run_typed_input(end)
    assert ("None of its writes" in capsys.readouterr().err) == (end == "COMMIT;")
    shell.run_typed_input("INSERT INTO t VALUES (4);")
    assert values(shop) == [4]


def test_failed_commit_keeps_the_transaction(shop, shell, capsys):
    shell.run_typed_input("BEGIN; INSERT INTO t VALUES (1); INSERT INTO items VALUES (9); COMMIT;")
    assert "FOREIGN KEY constraint failed" in capsys.readouterr().err
    assert shell.connection.transaction_state is TransactionState.OPEN
    shell.run_typed_input("DELETE FROM items; COMMIT;")
    assert values(shop) == [1]


def test_error_that_ends_the_transaction_says_so(shop, shell, capsys):
    shell.run_typed_input("BEGIN; INSERT INTO t VALUES (1); INSERT OR ROLLBACK INTO t VALUES (1);")
    assert "The transaction was rolled back" in capsys.readouterr().err
    assert shell.connection.transaction_state is TransactionState.LOST
    shell.run_typed_input("ROLLBACK; INSERT INTO t VALUES (2);")
    assert values(shop) == [2]


# Ctrl-C


def await_queries(condition):
    async def poll():
        while not condition([one.sql for one in await primary().list_running_queries()]):
            await asyncio.sleep(0.005)

    background.run(poll(), 60)


@contextmanager
def ctrl_c_during(sql):
    """Send SIGINT to the main thread once the primary has the statement."""

    def press():
        await_queries(lambda queries: any(sql[:30] in one for one in queries))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    previous, thread = (
        signal.signal(signal.SIGINT, signal.default_int_handler),
        threading.Thread(target=press),
    )
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(limits, "LONG_QUERY_SECONDS", 0.0)
        thread.start()
        try:
            yield
        finally:
            thread.join()
            signal.signal(signal.SIGINT, previous)


@pytest.mark.parametrize(
    ("before", "sql", "message"),
    [
        ("", ENDLESS, "Cancelled.\n"),
        ("", f"INSERT INTO t {ENDLESS}", "Cancelled. The statement changed nothing.\n"),
        ("BEGIN; INSERT INTO t VALUES (1);", ENDLESS, "Cancelled.\nThe transaction was rolled back"),
    ],
    ids=["read", "write", "transaction"],
)
def test_ctrl_c_stops_the_statement_on_the_server(shop, before, sql, message):
    with ctrl_c_during(sql):
        result = piped(f"{before}{sql};\nINSERT INTO t VALUES (2);", status=130)
    assert result.stderr.startswith(message)
    await_queries(lambda queries: not queries)
    assert values(shop) == []


def test_write_that_outruns_ctrl_c_is_reported_as_committed(shop, shell, capsys, monkeypatch):
    sql = "INSERT INTO t VALUES (1)"
    with shop.transaction() as blocker:
        blocker.execute("SELECT 1")
        monkeypatch.setattr(QueryRequest, "cancel", lambda request: blocker.rollback())
        with ctrl_c_during(sql):
            shell.run_typed_input(sql)
    assert "Its changes were committed" in capsys.readouterr().err
    assert values(shop) == [1]


def test_ctrl_c_during_the_output_of_a_write_does_not_claim_to_cancel_it(shop, shell, capsys):
    with patch.object(ShellResultPrinter, "rows", side_effect=KeyboardInterrupt):
        shell.run_typed_input("INSERT INTO t VALUES (1) RETURNING a")
    assert "already finished" in capsys.readouterr().err
    assert values(shop) == [1]


# Completion


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("sel|", ["select"]),
        ("SELECT 1; RO|", ["ROLLBACK"]),
        ("SELECT * FROM |", ["items", "orders", "t"]),
        ("SELECT * FROM main.OR|", ["orders"]),
        ("SELECT cust|", ["customer"]),
        ("SELECT | FROM Orders; SELECT a FROM t", ["id", "customer", '"unit price"']),
        ("SELECT x.| FROM orders o JOIN items AS x", ["item_order"]),
        ('SELECT * FROM "orders"\nWHERE "unit |', ['"unit price"']),
        ("SELECT * FROM t WHE|", ["WHEN", "WHERE"]),
        ("SELECT * FROM t or|", ["orders", "or", "order"]),
        ("SELECT 'cust|", []),
        ("SELECT 1 -- cust|", []),
        ("SELECT nothing.|", []),
        (".sc|", [".schema"]),
        (".schema o|", ["orders"]),
        (".mode j|", ["json", "jsonl"]),
        (".import --csv ro|", ["ws.csv"]),
        (".import rows.csv it|", ["items"]),
        (".nothing |", []),
    ],
)
def test_completion(system, tmp_path, monkeypatch, text, expected):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rows.csv").touch()
    document = Document(text.replace("|", ""), text.index("|"))
    found = ShellCompleter(lambda: system).get_completions(document, CompleteEvent())
    assert [one.text for one in found] == expected
