"""What the command line shows fits a narrow terminal."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from io import StringIO

import pytest
from rich.console import Console

from raylite.cli.printing.output import (
    print_error,
    print_key_value_pairs,
    print_list_with_heading,
    print_note,
    print_table,
)
from raylite.cli.printing.progress import reserve_stdout_for_results
from raylite.cli.status.reports import (
    print_databases,
    print_query_insights,
    print_replaced_followers,
    print_running_queries,
    print_system_status,
    render_actor_table,
)
from raylite.client.monitoring.insights import QueryInsight
from raylite.client.monitoring.system import SystemStatus, unstarted_replicas
from raylite.client.monitoring.wording import ACTOR_TABLE_COLUMN_HELP
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import StatementError
from raylite.protocol.status import ActorStatus, QueryInFlight

PLACE = str(Bookmark(12, 34_567, b"four", bytes(12)))
STATUSES = [
    ActorStatus("registry", "primary", "enam", 4_194_304, "open", 12, PLACE, None, 4_120, 0, 5, 3),
    *(ActorStatus(f"follower:{index}", "follower", "weur", 100 + index, "storing", databases=3) for index in range(5)),
    ActorStatus(
        "primary:northwind", "primary", "enam", 4_194_304, "taking over", 12, PLACE, None, 4_194_304, 0, 2, 3,
        ("follower:3 does not respond", "follower:4 has no free disk space"),
    ),
    ActorStatus("replica:northwind:weur", "replica", "weur", 41_943, "serving", 12, PLACE, 1234.56, 123_456_789),
    ActorStatus("replica:northwind:apac", "replica", "apac", 41_944, "catching up", 0, "", None, 0),
]  # fmt: skip


def shown(width: int, statuses: list[ActorStatus] = STATUSES) -> list[str]:
    text = StringIO()
    Console(file=text, width=width).print(render_actor_table(statuses))
    return text.getvalue().splitlines()


def test_all_actors_fit_into_80_columns_one_line_each() -> None:
    lines = shown(80)
    assert all(len(line.rstrip()) <= 80 for line in lines)
    for status in STATUSES:
        assert sum(line.startswith(f"{status.actor} ") for line in lines) == 1
    (line,) = [line for line in lines if line.startswith("replica:northwind:weur")]
    assert line.split() == [
        "replica:northwind:weur",
        "weur",
        "41943",
        "serving",
        "12.34567",
        "1235",
        "123.5",
    ]


def test_what_is_wrong_is_told_whole_above() -> None:
    text = " ".join(shown(80)).split("state")[0]
    assert "primary:northwind: follower:3 does not respond" in text
    assert "primary:northwind: follower:4 has no free disk space" in text


@pytest.mark.parametrize("width", [60, 80, 200])
def test_long_names_are_folded_and_nothing_is_cut_off(width: int) -> None:
    name = "primary:" + "x" * 64
    text = "".join(line.strip() for line in shown(width, [ActorStatus(name, "primary", "enam", 7, "open")]))
    assert "\N{HORIZONTAL ELLIPSIS}" not in text
    assert text.count("x") == 64


def test_what_ray_prints_meanwhile_is_not_among_what_a_command_prints(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with reserve_stdout_for_results():
        print("(raylet) a node is dead")
        print_key_value_pairs({"answer": 42}, as_json=True)
    print_key_value_pairs({"answer": 43}, as_json=True)
    printed = capsys.readouterr()
    assert "raylet" in printed.err
    assert [line for line in printed.out.split() if line.strip("{}")] == [
        '"answer":',
        "42",
        '"answer":',
        "43",
    ]


def test_data_is_shown_as_it_is_whatever_brackets_it_has(capsys: pytest.CaptureFixture[str]) -> None:
    text = "[draft] :smile: see [/etc/hosts]"
    with reserve_stdout_for_results():
        print_table([{"[bold]title": text}], as_json=False)
        print_key_value_pairs({"path": text}, as_json=False)
    print_error(StatementError(text))
    printed = capsys.readouterr()
    assert "[bold]title" in printed.out
    assert printed.out.count(text) == 2
    assert f"StatementError: {text}" in printed.err


def test_client_sql_cannot_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    with reserve_stdout_for_results():
        print_running_queries([QueryInFlight(1, "primary:shop", "SELECT '\x1b[2J'", 1.0)], as_json=False)
    assert r"SELECT '\x1b[2J'" in capsys.readouterr().out


def test_no_report_prints_a_control_character(capsys: pytest.CaptureFixture[str]) -> None:
    text = "a\x1b[2J\r\x07\x9bz"
    with reserve_stdout_for_results():
        print_table([{text: text}], as_json=False)
        print_key_value_pairs({"path": text}, as_json=False)
        print_list_with_heading("applied", [text], as_json=False)
        print_query_insights([QueryInsight(runs=1, scans=(text,), index=text)], as_json=False)
        print_note(text)
        print_error(StatementError(text))
    printed = "".join(capsys.readouterr())
    assert printed.count(r"a\x1b[2J\r\x07\x9bz") == 8
    with reserve_stdout_for_results():
        print_key_value_pairs({"path": text}, as_json=True)
    document = capsys.readouterr().out
    assert document.isascii()
    assert json.loads(document) == {"path": text}


def test_reports_are_not_wrapped_or_shortened_in_a_pipe(capsys: pytest.CaptureFixture[str]) -> None:
    text = " ".join(["word"] * 100)
    with reserve_stdout_for_results():
        print_running_queries([QueryInFlight(1, "primary:shop", text, 1.0)], as_json=False)
        print_query_insights([QueryInsight(runs=1, text=text, index=text)], as_json=False)
        print_list_with_heading("applied", [text], as_json=False)
        print_error(StatementError(text))
    assert "".join(capsys.readouterr()).count(text) == 5


def test_replica_without_a_process_is_reported_as_starting(capsys: pytest.CaptureFixture[str]) -> None:
    missing = ("follower:1", "replica:shop:weur", "replica:shop:apac")
    starting = unstarted_replicas(missing, {"replica:shop:apac"})
    with reserve_stdout_for_results():
        print_system_status(SystemStatus((), missing, 0, starting=starting), as_json=False)
    assert capsys.readouterr().out.splitlines()[:3] == [
        "follower:1 does not respond",
        "replica:shop:weur is starting",
        "replica:shop:apac does not respond",
    ]


def test_help_names_the_columns_as_the_table_does() -> None:
    lines = shown(80, STATUSES[:1])
    assert [line.split() for line in lines[:2]] == [
        [name.split()[0] for name in ACTOR_TABLE_COLUMN_HELP],
        ["actor", "region", "pid", "state", *(name.split()[1] for name in ACTOR_TABLE_COLUMN_HELP)],
    ]


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        (0, "No fault tolerance: losing one node can lose committed data."),
        (1, "Committed data survives the loss of any 1 node."),
    ],
)
def test_status_states_the_fault_tolerance(
    nodes: int, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with reserve_stdout_for_results():
        print_system_status(SystemStatus((), (), nodes), as_json=False)
    assert " ".join(capsys.readouterr().out.split()).endswith(expected)


def test_labels_replace_keys_for_people_but_not_in_json(capsys: pytest.CaptureFixture[str]) -> None:
    facts: dict[str, object] = {"asleep": True, "served_by": "primary:shop"}
    with reserve_stdout_for_results():
        print_key_value_pairs(facts, as_json=False)
    assert capsys.readouterr().out == "hibernating: yes\nserved by: primary:shop\n"
    with reserve_stdout_for_results():
        print_key_value_pairs(facts, as_json=True)
    assert json.loads(capsys.readouterr().out) == facts


@pytest.mark.parametrize(
    ("print_nothing", "expected"),
    [
        (partial(print_databases, []), "There are no databases. Run `raylite create NAME` to create one."),
        (partial(print_running_queries, []), "No queries are running."),
        (partial(print_replaced_followers, {}), "No followers needed to be moved."),
    ],
    ids=["list", "queries", "rebalance"],
)
def test_empty_result_is_a_sentence_for_people_and_an_empty_list_in_json(
    print_nothing: Callable[..., None], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with reserve_stdout_for_results():
        print_nothing(as_json=False)
    assert capsys.readouterr().out == f"{expected}\n"
    with reserve_stdout_for_results():
        print_nothing(as_json=True)
    assert capsys.readouterr().out == "[]\n"
