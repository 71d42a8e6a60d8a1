"""The blocking sockets that a client's threads share for all guests of a host."""

import asyncio
import os

import msgspec
import pytest
from tests.support.waiting import until
from tests.unit.certificates import certified
from tests.unit.echo_queries import asked, echo, value
from tests.unit.router.transport.echo_guests import cluster
from tests.unit.stream_world import run_on

from raylite.actors.service import service
from raylite.protocol import limits
from raylite.protocol.errors import NoReply, Unreachable
from raylite.protocol.query import Mode
from raylite.router.transport import channels, connections
from raylite.runtime.stream import blocking
from raylite.runtime.stream.channel import FLOW_CONTROL_WINDOW_BYTES

A, B = "primary:a", "primary:b"


@pytest.fixture(autouse=True)
def patient_dial(monkeypatch):
    monkeypatch.setattr(limits, "BLOCKING_SOCKET_READ_TIMEOUT_SECONDS", 30.0)


def with_two_guests(use):
    async def body():
        async with cluster() as world:
            for name in A, B:
                await start_guest(world, name)
            await use(world)

    run_on("uvloop", body)


async def start_guest(world, name):
    world.guest(name).respond = echo
    await (await world.client.get_or_dial(name)).call(asked("hello"))


async def send(world, name, parameter, **fields):
    socket = world.client.borrow_blocking_socket(name)
    await asyncio.to_thread(socket.send, msgspec.structs.replace(asked(parameter), **fields), 30)
    return socket


async def receive(socket):
    try:
        return value(await asyncio.to_thread(socket.receive, 30))
    finally:
        socket.release()


async def ask(world, name, parameter=1, **fields):
    assert await receive(await send(world, name, parameter, **fields)) == parameter


def blocking_sockets(world):
    return world.first_host._socket_server_task.result().multiplexed_sockets[1:]


def test_guests_share_one_socket_with_a_bounded_number_of_channels(monkeypatch):
    monkeypatch.setattr(blocking, "MAX_CHANNELS_PER_BLOCKING_SOCKET", 3)

    async def use(world):
        names = [f"primary:{number}" for number in range(6)]
        for name in names:
            await start_guest(world, name)
        for name in [*names, *reversed(names)]:
            await ask(world, name, name)
        assert all(world.services[name].handled[1:] == [asked(name)] * 2 for name in names)
        assert [one.channel_count for one in blocking_sockets(world)] == [3]

    with_two_guests(use)


def test_limit_on_sockets_applies_to_the_whole_host(monkeypatch):
    monkeypatch.setattr(limits, "MAX_BLOCKING_SOCKETS", 1)

    async def use(world):
        socket = await send(world, A, 1)
        assert world.client.borrow_blocking_socket(B) is None
        await receive(socket)
        await ask(world, B)

    with_two_guests(use)


@pytest.mark.slow
@pytest.mark.parametrize("uses_tls", [False, True])
def test_queries_and_responses_may_exceed_the_flow_control_window(uses_tls, tmp_path, monkeypatch):
    if uses_tls:
        tls = certified(tmp_path, "cluster", "127.0.0.1")
        for module in service, connections:
            monkeypatch.setattr(module, "tls_from_environment", lambda _: tls)

    async def use(world):
        for size in 2 * FLOW_CONTROL_WINDOW_BYTES, 0, 100_000:
            for name in A, B:
                await ask(world, name, os.urandom(size))

    with_two_guests(use)


@pytest.mark.parametrize("order", [(A, B), (B, A)])
def test_socket_outlives_the_restart_of_a_guest(order):
    async def use(world):
        await ask(world, B)
        await ask(world, A)
        before = blocking_sockets(world)
        await world.services[A].stop()
        await until(lambda: world.client.get_if_open(A) is None)
        assert world.client.borrow_blocking_socket(A) is None
        await start_guest(world, A)
        for name in order:
            await ask(world, name)
        assert blocking_sockets(world) == before

    with_two_guests(use)


def test_query_for_a_guest_that_has_left_is_known_not_to_have_run():
    async def use(world):
        del world.first_host.guests[A]
        with pytest.raises(Unreachable, match="does not run in the process"):
            await ask(world, A)
        await ask(world, B)

    with_two_guests(use)


def test_move_ends_only_the_exchanges_with_that_guest(monkeypatch):
    monkeypatch.setattr(connections, "_DEPARTED_CLOSE_SECONDS", 0)

    async def use(world):
        waiting, neighbour = await send(world, A, "silence"), await send(world, B, "silence")
        unsent = world.client.borrow_blocking_socket(A)
        world.cache_process_of(A, "host:enam:1")
        world.client.drop_if_silent(A)
        with pytest.raises(NoReply):
            await receive(waiting)
        with pytest.raises(Unreachable):
            await asyncio.to_thread(unsent.send, asked(1), 30)
        assert neighbour.receive(0) is None

    with_two_guests(use)


def test_silent_host_loses_its_busy_and_idle_sockets():
    async def use(world):
        waiting = await send(world, A, "silence")
        await ask(world, B)
        (pinged,) = world.client._host_blocking_pools
        pinged.abort("no response to a ping")
        with pytest.raises(NoReply):
            await receive(waiting)
        await until(lambda: not world.first_host._socket_server_task.result().multiplexed_sockets)
        assert not world.client._host_blocking_pools

    with_two_guests(use)


def test_abandoned_socket_closes_the_connection_that_a_transaction_watches():
    async def use(world):
        callers = []
        world.services[A].respond = lambda caller, query: callers.append(caller) or echo(caller, query)
        socket = await send(world, A, 1)
        await until(lambda: callers)
        del socket
        await until(lambda: not callers[0].is_open)

    with_two_guests(use)


def test_channel_is_not_evicted_during_a_blocking_query_or_transaction(monkeypatch):
    async def use(world):
        monkeypatch.setattr(channels, "MAX_OPEN_CHANNELS", 1)
        socket = await send(world, A, 1)
        await ask(world, B, transaction=b"t", step=1)
        await start_guest(world, "primary:c")
        assert all(map(world.client.get_if_open, (A, B)))
        await receive(socket)
        await ask(world, B, transaction=b"t", step=2, mode=Mode.COMMIT)
        await start_guest(world, "primary:d")
        assert not any(map(world.client.get_if_open, (A, B)))

    with_two_guests(use)


def test_forked_child_neither_uses_nor_ends_the_socket(monkeypatch):
    async def use(world):
        await ask(world, A)
        before = blocking_sockets(world)
        socket = world.client.borrow_blocking_socket(A)
        with monkeypatch.context() as child:
            child.setattr(os, "getpid", lambda: -1)
            with pytest.raises(Unreachable, match="forked"):
                socket.send(asked(2), 30)
            socket.release()
        await ask(world, A)
        assert blocking_sockets(world) == before

    with_two_guests(use)
