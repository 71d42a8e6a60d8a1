"""A caller's connections: how far away their other ends are, also when the first measurement was a bad one."""

from __future__ import annotations

import asyncio
from collections import deque

import pytest
from tests.support import virtual_loop

from raylite.client.runtime import Runtime
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.errors import Error, NoReply, NotAllowed, Overloaded, Unreachable
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings
from raylite.router.query.ports import DatabaseRoute
from raylite.router.transport import connections, latency, local_replicas
from raylite.router.transport.latency import PING_INTERVAL_BACKOFF, ping_until_closed
from raylite.router.transport.local_replicas import LocalReplicaReaders
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.stream.handshake import Endpoint

SILENT = NoReply("replica:shop:enam", "no answer")


class FakeConnection:
    """Answers pings after so many seconds each, and then never."""

    received_bytes = 0

    def __init__(self, *round_trips: float, waiting: int = 0, error: Error = SILENT) -> None:
        self._round_trips, self._error = list(round_trips), error
        self.pending_request_count, self.is_open = waiting, True

    async def ping(self, seconds: float) -> float:
        if not self._round_trips:
            raise self._error
        return self._round_trips.pop(0)

    def abort(self, reason: str) -> None:
        self.is_open = False

    def close(self) -> None:
        self.is_open = False


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(latency, "PING_INTERVAL_BACKOFF", Backoff(0.0001, 0.001))


def test_the_shortest_of_late_counts_and_not_the_one_that_was_measured_first() -> None:
    measured = deque([80.0], maxlen=3)
    asyncio.run(ping_until_closed(FakeConnection(0.002, 0.001, 0.003, waiting=1), measured.append))
    assert min(measured) == 1.0
    assert 80.0 not in measured


def test_a_bad_first_measurement_is_made_good_well_before_the_next_silence() -> None:
    pauses = [
        PING_INTERVAL_BACKOFF.delay_seconds(taken, jitter=1.0)
        for taken in range(limits.ROUND_TRIP_SAMPLES_PER_PEER)
    ]
    assert sum(pauses[:3]) < limits.PEER_UNRESPONSIVE_SECONDS / 2
    assert max(pauses) <= limits.PEER_UNRESPONSIVE_SECONDS


def test_a_stall_of_the_client_does_not_abort_its_connection() -> None:
    class Stalled(FakeConnection):
        async def ping(self, seconds):
            await asyncio.sleep(seconds + stalls.pop(0))
            raise SILENT

    stalls = [3.0, 1.0, 0.0]
    connection = Stalled(waiting=1)
    virtual_loop.run(ping_until_closed(connection, deque[float]().append))
    assert (stalls, connection.is_open) == ([], False)


def test_connection_stays_while_a_large_result_arrives():
    class Receiving(FakeConnection):
        async def ping(self, seconds):
            self.received_bytes += arrivals.pop(0)
            raise SILENT

    arrivals = [1000, 1000, 0]
    connection = Receiving(waiting=1)
    virtual_loop.run(ping_until_closed(connection, deque[float]().append))
    assert (arrivals, connection.is_open) == ([], False)


def test_a_connection_is_given_up_only_if_somebody_waits_for_it() -> None:
    async def case() -> None:
        for waiting, error in (
            (1, NoReply("x", "silent")),
            (8192, Overloaded("x", 8192)),
            (0, NoReply("x", "")),
        ):
            connection = FakeConnection(waiting=waiting, error=error)
            task = asyncio.create_task(ping_until_closed(connection, deque[float]().append))
            await asyncio.wait([task], timeout=0.05)
            assert connection.is_open == (waiting == 0)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    asyncio.run(case())


def test_a_connection_that_says_nothing_at_first_is_closed_and_nothing_was_asked_over_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It stayed open, and a write that had never left ended as one whose outcome nobody knows."""
    silent = FakeConnection()

    async def connect(*_: object, **__: object) -> FakeConnection:
        return silent

    class Around(PeerActorClient):
        async def endpoint(self, actor: str) -> Endpoint:
            return Endpoint("127.0.0.1", 1, "primary:shop", "enam")

    async def case() -> None:
        runtime = Runtime(Settings("system", "", b"", Regions()), peers=Around(None))
        asked = Query("shop", Mode.RUN, (Statement("INSERT INTO t VALUES (1)"),), "", 1.0)
        with pytest.raises(Unreachable, match="Nothing was applied"):
            await runtime.transport_for_region("enam").send_query("primary:shop", asked, 1.0)
        assert not silent.is_open

    monkeypatch.setattr(connections, "connect", connect)
    asyncio.run(case())


def test_a_copy_on_this_node_is_of_one_database_and_not_of_whichever_has_its_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Living:
        is_alive = True

        def __init__(self, database_id: str) -> None:
            self.database_id = database_id

    def find(_self: LocalReplicaReaders, database_id: str, _actor: str) -> Living:
        return Living(database_id)

    monkeypatch.setattr(LocalReplicaReaders, "_open_replica_if_local", find)

    async def body() -> None:
        runtime = Runtime(Settings("system", "", b"key", Regions()))
        local_replica_file = runtime.transport_for_region("weur").local_replica_file
        for database_id in ("one", "another", "one"):
            found: object = local_replica_file(
                DatabaseRoute(database_id, "primary:shop", ["replica:shop:weur"])
            )
            assert isinstance(found, Living)
            assert found.database_id == database_id
        await asyncio.gather(runtime.close(), return_exceptions=True)

    asyncio.run(body())


def test_in_process_reads_sometimes_go_to_the_replica_so_that_it_does_not_hibernate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Living:
        is_alive = True

    def find(*_: object) -> Living:
        return Living()

    monkeypatch.setattr(LocalReplicaReaders, "_open_replica_if_local", find)
    now = [100.0]
    monkeypatch.setattr(local_replicas, "boottime", lambda: now[0])

    async def body() -> None:
        runtime = Runtime(Settings("system", "", b"key", Regions(), hibernate_seconds=40.0))
        local_replica_file, route = (
            runtime.transport_for_region("weur").local_replica_file,
            DatabaseRoute("one", "primary:shop", ["replica:shop:weur"]),
        )
        asked = list[bool]()
        for _ in range(8):
            asked.append(local_replica_file(route) is None)
            now[0] += 4.0
        assert asked == [False, False, False, True, False, False, True, False]
        await asyncio.gather(runtime.close(), return_exceptions=True)

    asyncio.run(body())


def test_a_forked_process_is_told_what_works(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body() -> None:
        runtime = Runtime(Settings("system", "", b"key", Regions()))
        here = runtime.transport_for_region("weur")
        assert here.cached_route("shop") is None
        monkeypatch.setattr("os.getpid", lambda: -1)
        with pytest.raises(NotAllowed, match="spawn"):
            here.cached_route("shop")
        monkeypatch.undo()
        await asyncio.gather(runtime.close(), return_exceptions=True)

    asyncio.run(body())
