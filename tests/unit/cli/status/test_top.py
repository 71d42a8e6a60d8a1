"""What `raylite top` makes of two looks at a system."""

from __future__ import annotations

import os
import pty
import termios
from io import StringIO

import msgspec
import pytest
from rich.console import Console

from raylite.cli.status.keyboard import watch_quit_key
from raylite.cli.status.top import QUERY_LOAD_COLUMN_HELP, render_top_screen
from raylite.client.monitoring.load import (
    DatabaseQueryLoad,
    actor_query_rates,
    query_load_per_database,
    query_rates_of_all_actors,
    total_queries_per_second,
)
from raylite.client.monitoring.system import SystemStatus
from raylite.protocol.head import HeadStatus
from raylite.protocol.status import ActorStatus, Work


def copy(actor: str, work: Work, pid: int = 1, lag_ms: float | None = None) -> ActorStatus:
    role = actor.partition(":")[0]
    return ActorStatus(actor, role, "weur", pid, "serving", lag_ms=lag_ms, work=work)


def test_rates_are_of_the_time_between_and_of_all_copies_together() -> None:
    before = [copy("primary:shop", Work(100, 5, 1, 50, 30, 9.0)), copy("replica:shop:apac", Work(1000))]
    now = [
        copy("primary:shop", Work(110, 6, 2, 50, 40, 9.1)),
        copy("replica:shop:apac", Work(1030, rows_read=60, seconds=0.1), lag_ms=7.0),
        copy("primary:quiet", Work()),
        ActorStatus("follower:0", "follower", "weur", 3, "storing"),
    ]
    busiest, quiet = query_load_per_database(actor_query_rates(before, now, 2.0))
    assert msgspec.structs.astuple(busiest) == (
        "shop",
        "weur",
        20.0,
        0.75,
        pytest.approx(0.005),
        30.0,
        5.0,
        1.0,
        7.0,
        "",
    )
    assert (quiet.database, quiet.queries_per_second) == ("quiet", 0.0)


def test_a_process_that_is_new_makes_no_peak_and_no_rate_is_negative() -> None:
    (found,) = query_load_per_database(
        actor_query_rates(
            [copy("primary:shop", Work(9000), pid=1)], [copy("primary:shop", Work(50), pid=2)], 1.0
        )
    )
    assert found.queries_per_second == 0.0


@pytest.mark.parametrize(("width", "height"), [(80, 24), (160, 50)])
def test_it_fits_a_terminal_however_much_there_is(width: int, height: int) -> None:
    statuses = tuple(
        msgspec.structs.replace(copy(f"primary:{number}", Work()), problems=("no quorum " * 20,))
        for number in range(100)
    )
    busiest = [
        DatabaseQueryLoad(
            "a-name-of-a-database-that-is-long" * 2, "enam", 12345.6, 1.0, 30.0, 1e6, 1e5, 1e3, 3e4
        )
    ] * 100
    text = StringIO()
    console = Console(file=text, width=width, height=height)
    console.print(render_top_screen(SystemStatus(statuses, ("replica:shop:apac",), 1, 9), busiest, height))
    lines = text.getvalue().splitlines()
    assert len(lines) <= height
    assert all(len(line) <= width for line in lines)
    assert "replica:shop:apac does not respond" in lines[1]
    assert sum("12345.6" in line for line in lines) >= height // 3


def frame(system: SystemStatus) -> list[str]:
    text = StringIO()
    Console(file=text, width=80, height=24).print(
        render_top_screen(system, [DatabaseQueryLoad("shop"), DatabaseQueryLoad("registry")], 24)
    )
    return text.getvalue().splitlines()


def hosted(total: int, **guests: int) -> SystemStatus:
    sample = [copy(f"primary:{name}", Work(count)) for name, count in guests.items()]
    return SystemStatus(
        (copy("host:weur:0", Work(total)),), (), 0, hosted=900, guests={"host:weur:0": sample}
    )


def test_hosts_have_totals_and_the_pattern_selects_their_databases() -> None:
    found = query_rates_of_all_actors(hosted(100, a1=10, a2=50, b=0), hosted(200, a1=40, a2=5, b=60), 1.0)
    text = StringIO()
    Console(file=text, width=80).print(
        render_top_screen(
            hosted(0), query_load_per_database(found), 24, total_queries_per_second(found), "a*"
        )
    )
    lines = text.getvalue().splitlines()
    assert lines[0].endswith("100 queries/s, 900 databases (0 hibernating)")
    assert [line.split()[:3] for line in lines[-3:]] == [
        ["host:weur:0", "weur", "100.0"],
        ["a1", "host:weur:0", "30.0"],
        ["a2", "host:weur:0", "0.0"],  # it restarted within the host's process
    ]


def test_notes_are_complete_in_80_columns() -> None:
    actors = (copy("primary:shop", Work()), ActorStatus("registry", "primary", "weur", 2, "open"))
    ray_head = HeadStatus("redis", True, 600, ())
    head, *lines = frame(SystemStatus(actors, (), 2, asleep=3, head=ray_head))
    assert head.endswith("0 queries/s, 4 databases (3 hibernating)")
    assert " ".join(lines[:3]) == (
        "Committed data survives the loss of any 2 nodes. GCS fault tolerance is on (redis). Awake databases keep "
        "serving for 10 min without Ray's head node, and the cluster continues if the head returns in that time."
    )
    assert (
        frame(SystemStatus(actors, (), 0))[1]
        == "No fault tolerance: losing one node can lose committed data."
    )


def test_help_names_the_columns_as_the_table_does() -> None:
    lines = frame(SystemStatus((), (), 0))
    headers = " ".join(lines[lines.index("") + 1 :][:2])
    assert sorted(headers.split()) == sorted(" ".join(QUERY_LOAD_COLUMN_HELP).split())


def test_registry_is_not_listed_as_a_database() -> None:
    def system(queries: int) -> SystemStatus:
        registry = ActorStatus("registry", "primary", "weur", 2, "open", work=Work(queries))
        return SystemStatus((registry, copy("primary:registry", Work(2 * queries))), (), 0)

    assert [
        (one.database, one.queries_per_second)
        for one in query_load_per_database(query_rates_of_all_actors(system(0), system(5), 1.0))
    ] == [("registry", 10)]


def test_guest_that_has_caught_up_shows_no_lag() -> None:
    primary = ActorStatus("primary:shop", "primary", "enam", 1, "open", bookmark="2")
    replica = ActorStatus("replica:shop:weur", "replica", "weur", 2, "serving", bookmark="2", lag_ms=6672.5)
    system = SystemStatus((), (), 0, guests={"host:enam:0": [primary], "host:weur:0": [replica]})
    assert [
        one.lag_ms for one in query_load_per_database(query_rates_of_all_actors(system, system, 1.0))
    ] == [0]


def test_q_quits_and_the_terminal_is_restored() -> None:
    ours, theirs = pty.openpty()
    with open(ours, "wb"), open(theirs) as keyboard:
        mode = termios.tcgetattr(theirs)
        with watch_quit_key(keyboard) as wait:
            os.write(ours, b"x")
            assert not wait(0.01)
            os.write(ours, b"q")
            assert wait(30)
        assert termios.tcgetattr(theirs) == mode
