"""What a host reports about its guests."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from tests.support.local_system import LocalSystem

from raylite.actors.host import monitor
from raylite.actors.host.host import Host
from raylite.protocol.errors import Cancelled, StatementError
from raylite.protocol.hosting import HostActorAssignments
from raylite.protocol.query import Mode, Query, Statement, error_from_failure
from raylite.protocol.system import PrimaryConfig
from raylite.runtime.stream.codec import decode_wire_message, encode_wire_message

NAMES = ("a", "b", "c")


@asynccontextmanager
async def hosted(path):
    system = LocalSystem(path)
    await system.start()
    host = system.surroundings.services["host:enam:0"] = Host(
        "host:enam:0", "enam", system.settings, system.surroundings
    )
    configs = [
        PrimaryConfig(
            name * 16, name, await system._found(name * 16, lambda _: None), "enam", str(path / name)
        )
        for name in NAMES
    ]
    await host.apply_guest_assignments(HostActorAssignments(1, tuple(configs)))

    async def query(name, sql):
        guest = host.guest_supervisor._assigned_guests[f"primary:{name}"].primary_or_replica
        system.surroundings.services[guest.name] = guest
        try:
            return await system.query(guest.name, sql, database_id=name * 16, seconds=60.0)
        finally:
            del system.surroundings.services[guest.name]

    try:
        for name in NAMES:
            await query(name, "CREATE TABLE t (n)")
        yield host, query
    finally:
        await system.stop()


def test_totals_do_not_fall_when_a_guest_closes_and_name_no_database(tmp_path):
    async def counters(host):
        return {
            (name, tags.get("le")): value
            for name, value, tags in await host.metrics()
            if name.endswith(("_total", "_bucket", "_sum", "_count"))
        }

    async def body():
        async with hosted(tmp_path) as (host, query):
            with pytest.raises(StatementError):
                await query("a", "SELECT * FROM missing")
            before = await counters(host)
            assert before["raylite_writes_total", None] == before["raylite_query_seconds_bucket", "+Inf"] == 3
            assert before["raylite_errors_total", None] == 1
            await host.apply_guest_assignments(HostActorAssignments(2, actors_to_close=("primary:a",)))
            assert await counters(host) == before
            metrics = await host.metrics()
            assert {tags.get("database") for _, _, tags in metrics} == {None, "_hosted"}
            assert [value for name, value, _ in metrics if name == "raylite_host_guests"] == [2]
            assert await host.flush_to_cold_storage() == {}

    asyncio.run(body())


def test_busiest_guests_are_limited_and_filtered(tmp_path, monkeypatch):
    monkeypatch.setattr(monitor, "MAX_LISTED_BUSIEST_GUESTS", 1)

    async def body():
        async with hosted(tmp_path) as (host, query):
            for name in "bbbca":
                await query(name, "SELECT 1")
            await query("c", "SELECT 1")
            assert [one.actor for one in await host.busiest_guest_statuses("")] == ["primary:b"]
            assert [one.actor for one in await host.busiest_guest_statuses("[^b]")] == ["primary:c"]

    asyncio.run(body())


@pytest.mark.slow
def test_queries_of_guests_are_listed_and_cancelled(tmp_path):
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"

    async def body():
        async with hosted(tmp_path) as (host, _), asyncio.timeout(60):
            query = Query("b" * 16, Mode.RUN, (Statement(endless),), "", 60.0, number=0x5F3A)
            reply = asyncio.create_task(host.call_guest("primary:b", "ask", encode_wire_message(query)))
            while not (running := await host.list_running_queries()):
                await asyncio.sleep(0.01)
            assert (running[0].actor, running[0].query_id) == ("primary:b", query.number)
            await host.call_guest("primary:b", "cancel_query", query.number)
            assert isinstance(error_from_failure(decode_wire_message(await reply)), Cancelled)

    asyncio.run(body())
