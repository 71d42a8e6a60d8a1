"""Services and clients that share sockets, and what `fence` and `stop` do to a service's connections."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Collection
from pathlib import Path
from typing import cast

import pytest
from tests.support.waiting import until
from tests.unit.certificates import certified
from tests.unit.router.transport.echo_guests import FOLLOWER, HOST, Echo, cluster
from tests.unit.stream_world import LARGE, append, run_on

from raylite.actors.service import service as services
from raylite.actors.service.service import ActorService
from raylite.protocol import limits
from raylite.protocol.errors import Error, NoReply, NotPrimary, Unreachable
from raylite.protocol.query import Failure, Mode, Query, Statement, error_from_failure
from raylite.router.transport import channels, latency
from raylite.router.transport.latency import RoundTripSamples
from raylite.runtime.stream import socket_pool
from raylite.runtime.stream.codec import WireMessage, decode_wire_message, encode_wire_message
from raylite.runtime.stream.connection import Connection, DeferredReply


def query(mode: Mode = Mode.RUN, transaction: bytes = b"") -> Query:
    return Query("db", mode, (Statement("SELECT 1"),), "", 5.0, transaction=transaction)


@pytest.mark.slow
@pytest.mark.parametrize(("loop", "secure"), [("asyncio", False), ("uvloop", False), ("uvloop", True)])
def test_guests_share_one_socket_and_one_lookup_for_a_follower(
    loop: str, secure: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = certified(tmp_path, "cluster", "127.0.0.1") if secure else None
    monkeypatch.setattr(services, "tls_from_environment", lambda environment: tls)

    async def body() -> None:
        async with cluster() as world:
            follower = Echo(FOLLOWER, world)
            callers = [world.first_host, *(world.guest(f"primary:{number}") for number in range(30))]
            connections = await asyncio.gather(*(one.dial(FOLLOWER) for one in callers))
            assert await asyncio.gather(*(one.call(append(1)) for one in connections)) == [append(1)] * 31
            assert await callers[1].request_over_new_connection(FOLLOWER, LARGE) == LARGE
            assert world.lookups == [FOLLOWER]
            server = await follower._socket_server_task
            (shared,) = server.multiplexed_sockets
            await until(lambda: shared.channel_count == len(server.connections) == 31)

    run_on(loop, body)


def test_guest_is_reached_at_its_hosts_address_by_dedicated_actors_and_by_guests() -> None:
    async def body() -> None:
        async with cluster() as world:
            primary, dedicated = world.guest("primary:a"), Echo("replica:a:weur", world)
            endpoint = await primary.endpoint()
            assert (endpoint.actor, endpoint.listening_process_endpoint()) == (
                "primary:a",
                await world.first_host.endpoint(),
            )
            for caller in (dedicated, world.guest("replica:a:enam")):
                assert await caller.request_over_new_connection("primary:a", append(1)) == append(1)
            assert await primary.request_over_new_connection(dedicated.name, append(2)) == append(2)
            assert (len(primary.handled), world.first_host.handled) == (2, [])

            del world.first_host.guests["primary:a"]
            for caller in (dedicated, world.first_host):
                with pytest.raises(Unreachable):
                    await caller.dial("primary:a")

    run_on("uvloop", body)


def test_callers_share_a_failed_dial_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body() -> None:
        async with cluster() as world:
            guest = world.guest("primary:a")
            monkeypatch.setattr(socket_pool, "DIAL_ERROR_CACHE_SECONDS", 3600)
            for _ in range(20):
                with pytest.raises(Unreachable, match="no such service"):
                    await guest.dial("follower:dead")
            assert world.lookups == ["follower:dead"]

            monkeypatch.setattr(socket_pool, "DIAL_ERROR_CACHE_SECONDS", 0.001)
            for _ in range(2):  # the second follower has a new address
                follower = Echo(FOLLOWER, world)
                while not follower.handled:
                    await asyncio.gather(
                        guest.request_over_new_connection(FOLLOWER, append(1)), return_exceptions=True
                    )
                await follower.stop()
                await asyncio.gather(
                    guest.request_over_new_connection(FOLLOWER, append(1)), return_exceptions=True
                )

    run_on("uvloop", body)


@pytest.mark.parametrize("hosted", [False, True])
def test_fence_within_a_handler_stops_all_further_requests_and_results(hosted: bool) -> None:
    async def body() -> None:
        async with cluster() as world:
            follower = Echo(FOLLOWER, world)
            fenced = world.guest("primary:a") if hosted else Echo("primary:a", world)
            dialled = await fenced.dial(FOLLOWER, fenced.handle_request)
            await dialled.call(append(0))
            connection = await world.client.get_or_dial("primary:a")
            late: DeferredReply[WireMessage] = DeferredReply()

            def respond(connection: Connection, payload: WireMessage) -> Awaitable[WireMessage]:
                if payload == append(1):
                    return late
                fenced.fence()
                late.resolve(append(1))
                raise NotPrimary("a", 1)

            fenced.respond = respond
            replies = await asyncio.gather(
                *(connection.call(append(n)) for n in (1, 2, 3)), return_exceptions=True
            )
            assert [type(one) for one in replies] == [NoReply, NotPrimary, Unreachable]
            failure = decode_wire_message(await fenced.ask(encode_wire_message(append(4))))
            assert isinstance(failure, Failure)
            assert isinstance(error_from_failure(failure), Unreachable)
            (accepted,) = (await follower._socket_server_task).connections
            for refused in (accepted.call(append(5)), follower.dial("primary:a"), fenced.dial(FOLLOWER)):
                with pytest.raises(Unreachable):
                    await refused
            assert fenced.handled == [append(1), append(2)]

            dialled.send_with_callback(append(6), lambda reply: None)  # as a primary releases its lease
            await fenced.stop()
            await accepted.close_reason_future
            await connection.close_reason_future
            assert follower.handled[-1] == append(6)

    run_on("uvloop", body)


@pytest.mark.parametrize("hosted", [False, True])
def test_stop_works_at_once_twice_and_within_a_handler(
    hosted: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def body() -> None:
        async with cluster() as world:
            early, busy, neighbour = (
                world.guest(name) if hosted else Echo(name, world)
                for name in ("primary:early", "primary:busy", "primary:neighbour")
            )
            await asyncio.gather(early.stop(), early.stop())
            assert len(caplog.messages) == 1
            assert ('"database":"early"' in caplog.text) == hosted
            stopped = asyncio.Event()

            async def respond(connection: Connection, payload: WireMessage) -> None:
                if payload == append(1):
                    await asyncio.Event().wait()
                await busy.stop()
                stopped.set()

            busy.respond = respond
            kept, lost = [await world.client.get_or_dial(one.name) for one in (neighbour, busy)]
            replies = await asyncio.gather(lost.call(append(1)), lost.call(append(2)), return_exceptions=True)
            assert all(isinstance(one, Error) for one in replies)
            await stopped.wait()
            assert await kept.call(append(3)) == append(3)

    with caplog.at_level(logging.INFO, "raylite.events"):
        run_on("uvloop", body)


def test_queries_lists_a_query_without_statements() -> None:
    class Busy(Echo):
        def queries_in_progress(self) -> Collection[tuple[Query, float]]:
            return [(Query("db", Mode.BATCH, (), "", 1.0), 0.0)]

    async def body() -> None:
        async with cluster() as world:
            assert len(await Busy("primary:a", world).list_running_queries()) == 1

    run_on("uvloop", body)


def test_client_uses_one_socket_and_one_lookup_for_all_guests_of_a_host() -> None:
    async def body() -> None:
        async with cluster() as world:
            names = [world.guest(f"primary:{number}").name for number in range(30)]
            tasks = len(asyncio.all_tasks())
            for connection in await asyncio.gather(*(world.client.get_or_dial(name) for name in names)):
                assert await connection.call(query()) == query()
            assert world.lookups == [HOST]
            assert len((await world.first_host._socket_server_task).multiplexed_sockets) == 1
            assert len(asyncio.all_tasks()) <= tasks
            await until(lambda: [*world.round_trips.shortest_ms_by_actor()] == [HOST])
            assert world.first_host.guests[names[0]].handled == [query()]  # type: ignore[attr-defined]

    run_on("uvloop", body)


def test_client_closes_old_channels_unless_they_are_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channels, "MAX_OPEN_CHANNELS", 4)

    async def body() -> None:
        async with cluster() as world:

            async def used(name: str, *queries: Query) -> Connection:
                connection = await world.client.get_or_dial(world.guest(f"primary:{name}").name)
                for one in queries:
                    await connection.call(one)
                return connection

            transaction = await used("transaction", query(transaction=b"t"))
            committed = await used("committed", query(transaction=b"t"), query(Mode.COMMIT, b"t"))
            waiting = await used("waiting", query())
            cast("Echo", world.services["primary:waiting"]).respond = lambda *_: DeferredReply[WireMessage]()
            waiting.send_with_callback(query(), lambda reply: None)
            others = [await used(str(number), query()) for number in range(20)]
            assert (transaction.is_open, waiting.is_open, committed.is_open) == (True, True, False)
            assert not any(one.is_open for one in others[:16])
            (shared,) = (await world.first_host._socket_server_task).multiplexed_sockets
            await until(lambda: shared.channel_count == len(world.client._channels) == 4)
            assert not world.client._dial_tasks

    run_on("uvloop", body)


def test_client_follows_a_database_out_of_a_host_and_back() -> None:
    async def body() -> None:
        async with cluster() as world:

            async def leave(service: ActorService) -> None:
                connection = await world.client.acquire("primary:a", limits.ACTOR_CALL_TIMEOUT_SECONDS)
                await connection.call(query())
                assert cast("Echo", service).handled == [query()]
                await service.stop()
                await until(lambda: world.client.get_if_open("primary:a") is None)

            await leave(world.guest("primary:a"))
            dedicated = Echo("primary:a", world)
            for _ in range(2):
                with pytest.raises(Unreachable):
                    await (await world.client.acquire("primary:a", 3600)).call(query())
            assert world.lookups == [HOST]
            world.cache_process_of("primary:a", "primary:a")  # as the refreshed route does
            await leave(dedicated)
            await leave(Echo("primary:a", world, world.first_host))  # no route names the host
            assert not world.client._blocking_pools

    run_on("uvloop", body)


def test_round_trips_are_kept_for_a_bounded_number_of_actors() -> None:
    round_trips = RoundTripSamples(lambda: None)
    for number in range(latency.MAX_ACTORS_WITH_ROUND_TRIP_SAMPLES + 10):
        round_trips.record_round_trip(f"primary:{number}", 1.0)
    assert len(round_trips.shortest_ms_by_actor()) == latency.MAX_ACTORS_WITH_ROUND_TRIP_SAMPLES
