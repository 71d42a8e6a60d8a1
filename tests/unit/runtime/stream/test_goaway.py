"""An orderly stop tells the peer which of its requests have not run."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from functools import partial

import pytest
from tests.support.waiting import until
from tests.unit.runtime.stream.pairs import accepted, agree, pair
from tests.unit.stream_world import LOOPS, append, run_on

from raylite.protocol import limits
from raylite.protocol.errors import NoReply, Unreachable
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.replication.messages import AppendReply


@pytest.fixture(params=LOOPS)
def run(request):
    return partial(run_on, request.param)


@pytest.mark.parametrize("distance", [None, lambda one, other: 0.02])
def test_only_a_request_that_was_handled_has_an_unknown_outcome(run, distance):
    async def body():
        async with pair(lambda *_: asyncio.Future(), distance=distance) as (connection, server):
            other, results = await accepted(server), []
            connection.send_with_callback(append(1), results.append)
            await until(lambda: other.unanswered_incoming_count == 1)
            connection.send_with_callback(append(2), results.append)
            connection._send_buffer.flush_skipping_simulated_delay()
            other.begin_shutdown()
            await until(lambda: len(results) == 2)
            assert [type(one) for one in results] == [NoReply, Unreachable]

    run(body)


def test_peer_that_writes_before_it_reads_still_gets_the_goaway(run):
    async def body():
        async with pair(agree) as (connection, server):
            other, results = await accepted(server), []
            connection._transport.pause_reading()
            other.begin_shutdown()
            for number in range(3):
                await asyncio.sleep(0.001)
                connection.send_with_callback(append(number), results.append)
                connection._send_buffer.flush()
            connection._transport.resume_reading()
            await until(lambda: len(results) == 3)
            assert [type(one) for one in results] == [Unreachable] * 3

    run(body)


def test_stop_ends_although_the_peer_never_closes(run, monkeypatch):
    monkeypatch.setattr(limits, "CONNECTION_CLOSE_TIMEOUT_SECONDS", 0.01)

    async def body():
        async with pair(agree) as (connection, server):
            await accepted(server)
            connection._transport.pause_reading()
            await server.stop()
            assert connection.is_open

    run(body)


@pytest.mark.slow
def test_reply_that_was_held_back_for_a_slow_reader_is_delivered(run):
    large = Query(
        "db", Mode.RUN, (Statement("", (bytes(32 * limits.SOCKET_WRITE_BUFFER_BYTES),)),), "", 1.0, True
    )

    def handler(connection, message):
        return large if message.message_number == 1 else agree(connection, message)

    async def body():
        async with pair(handler) as (connection, server):
            other = await accepted(server)
            connection._transport.pause_reading()
            first, second = connection.start_request(append(1)), connection.start_request(append(2))
            await until(lambda: other._blocked_replies)
            other.reject_incoming_requests("actor", "stopped")
            other.begin_shutdown()
            connection._transport.resume_reading()
            assert await first == large
            assert isinstance(await second, AppendReply)

    run(body)


@pytest.mark.parametrize("turns", range(5))
@pytest.mark.parametrize("run", ["asyncio"], indirect=True)
def test_stop_closes_a_socket_that_is_being_accepted(run, turns):
    """On uvloop, such a socket stays open until its handshake fails or times out."""

    async def body():
        async with pair(lambda *_: None) as (_, server):
            with socket.create_connection((server.endpoint.host, server.endpoint.port)) as client:
                for _ in range(turns):
                    await asyncio.sleep(0)
                await server.stop()
                assert server.pending_handshake_count == 0
                client.settimeout(3)
                with suppress(ConnectionResetError):
                    assert client.recv(1) == b""

    run(body)
