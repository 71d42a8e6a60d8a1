"""Connections of threads that wait for each answer themselves, against a real server."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from tests.support.waiting import until
from tests.unit.certificates import certified
from tests.unit.echo_queries import asked, echo, value
from tests.unit.stream_world import DIALLER, KEY, LISTENER, run_on

from raylite.client.runtime import Runtime
from raylite.protocol import limits
from raylite.protocol.errors import NoReply, ParameterError, Unauthorized, Unreachable
from raylite.protocol.query import Answer
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings
from raylite.router.transport.blocking_pool import BlockingConnectionPool
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.stream.blocking import BlockingConnection
from raylite.runtime.stream.handshake import Endpoint, Identity, TlsContexts, derive_auth_key
from raylite.runtime.stream.server import Server


def dial(
    endpoint: Endpoint, tls: TlsContexts | None = None, identity: Identity = DIALLER
) -> BlockingConnection:
    return BlockingConnection(identity, endpoint, tls, None, 5.0)


@pytest.mark.slow
@pytest.mark.parametrize("encrypted", [False, True])
def test_each_question_gets_its_answer_of_any_size(tmp_path: Path, encrypted: bool) -> None:
    tls = certified(tmp_path, "cluster", "127.0.0.1") if encrypted else None

    def use(endpoint: Endpoint) -> None:
        connection = dial(endpoint, tls)
        for size in (1, 10, 1 << 22, 0, 100_000):
            connection.send(asked(bytes(size)), 5.0)
            while (
                response := connection.receive(0)
            ) is None:  # a wait can be resumed in the middle of a frame
                pass
            assert value(response) == bytes(size)
            with pytest.raises(ParameterError):
                connection.send(asked({}), 5.0)

    async def body() -> None:
        server = await Server.start(LISTENER, echo, "127.0.0.1", tls=tls)
        await asyncio.to_thread(use, server.endpoint)
        await server.stop()

    run_on("uvloop", body)


def exchange(borrowed, what, seconds=30.0):
    try:
        borrowed.send(asked(what), 30.0)
        return borrowed.receive(seconds)
    finally:
        borrowed.release()


def test_pool_is_bounded_and_never_reuses_a_connection_that_owes_a_response(monkeypatch):
    monkeypatch.setattr(limits, "MAX_BLOCKING_SOCKETS", 1)

    async def body():
        server, dials = await Server.start(LISTENER, echo, "127.0.0.1"), []
        pool = BlockingConnectionPool(lambda _: dials.append(1) or dial(server.endpoint))
        assert await asyncio.to_thread(exchange, pool.borrow(), "silence", 0.01) is None
        for number in range(3):
            assert value(await asyncio.to_thread(exchange, pool.borrow(), number)) == number
        assert len(dials) == 2
        borrowed = pool.borrow()
        assert pool.borrow() is None
        borrowed.send(asked("silence"), 30.0)
        asyncio.get_running_loop().call_later(0.02, pool.close)
        with pytest.raises(NoReply):
            await asyncio.to_thread(borrowed.receive, 30.0)
        await server.stop()

    run_on("uvloop", body)


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["unread", "unsent", "running"])
def test_query_to_a_stopping_actor_is_in_doubt_only_if_it_was_received(moment):
    async def body():
        received = []
        server = await Server.start(
            LISTENER, lambda *given: received.append(given[0]) or echo(*given), "127.0.0.1"
        )
        connection = await asyncio.to_thread(dial, server.endpoint)
        connection.send(asked(1), 30.0)
        await asyncio.to_thread(connection.receive, 30.0)
        if moment != "unsent":
            connection.send(asked("silence"), 30.0)
        if moment == "running":
            await until(lambda: len(received) == 2)
        received[0].begin_shutdown()
        await server.stop()

        def finish():
            if moment == "unsent":
                connection.send(asked(1), 30.0)
            connection.receive(30.0)

        with pytest.raises(NoReply if moment == "running" else Unreachable):
            finish()

    run_on("uvloop", body)


def test_it_goes_only_to_the_actor_that_it_means_and_that_has_its_key() -> None:
    def use(endpoint: Endpoint) -> None:
        stranger = Identity("driver", "enam", derive_auth_key(b"another", "system"))
        with pytest.raises(Unauthorized):
            dial(endpoint, identity=stranger)
        with pytest.raises(Unreachable, match="the address now belongs to"):
            dial(Endpoint(endpoint.host, endpoint.port, "follower:2", "enam"))
        with pytest.raises(Unreachable):
            dial(Endpoint(endpoint.host, 1, endpoint.actor, "enam"))

    async def body() -> None:
        server = await Server.start(LISTENER, echo, "127.0.0.1")
        await asyncio.to_thread(use, server.endpoint)
        await server.stop()

    run_on("uvloop", body)


def sockets() -> int:
    """How many this process has open."""
    found = 0
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            found += os.readlink(f"/proc/self/fd/{descriptor}").startswith("socket:")
    return found


def no_more_than(count: int) -> bool:
    return sockets() <= count


def test_a_callers_threads_ask_by_themselves_until_that_fails_and_again_once_it_has_dialled() -> None:
    actor = LISTENER.actor_name

    class Around(PeerActorClient):
        endpoint_now: Endpoint

        async def endpoint(self, _: str) -> Endpoint:
            return self.endpoint_now

    async def body() -> None:
        surroundings = Around(None)
        runtime = Runtime(Settings("system", "", KEY, Regions()), peers=surroundings)
        caller = runtime.transport_for_region("weur")

        async def asks_blocking(what: object, seconds: float = 5.0) -> Answer | None:
            borrowed = caller.borrow_blocking_socket(actor)
            return borrowed and await asyncio.to_thread(exchange, borrowed, what, seconds)

        assert await asks_blocking(1) is None, "nobody knows where it is"
        for _ in range(2):
            before = sockets()
            server = await Server.start(LISTENER, echo, "127.0.0.1")
            surroundings.endpoint_now = server.endpoint
            await caller.send_query(actor, asked(1), 5.0)
            found = await asyncio.gather(*(asks_blocking(number) for number in range(20)))
            assert [value(one) for one in found] == list(range(20))
            assert await asks_blocking("silence", 0.05) is None
            assert value(await asks_blocking(1)) == 1
            await server.stop()
            # Those of the threads are closed, though none asks again.
            await until(partial(no_more_than, before))
            assert await asks_blocking(2) is None
        await runtime.close()

    run_on("uvloop", body)
