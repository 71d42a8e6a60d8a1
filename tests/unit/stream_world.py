"""What tests of connections share: who dials and listens, and a loop that must be left clean."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

import uvloop

from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.replication.messages import AppendRequest
from raylite.runtime.stream.handshake import Identity, derive_auth_key

KEY = derive_auth_key(b"token", "system")
DIALLER = Identity("primary:shop", "weur", KEY)
LISTENER = Identity("follower:1", "enam", KEY)
PLACE = empty_log_bookmark("db")
Body = Callable[[], Coroutine[None, None, None]]
Run = Callable[[Body], None]
LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {
    "asyncio": asyncio.new_event_loop,
    "uvloop": uvloop.new_event_loop,
}


def run_on(loop: str, body: Body) -> None:
    """Runs a test's body within 20 s; afterwards nothing may be running, and nothing may have gone unreported."""
    reports: list[object] = []

    async def bounded() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context))
        async with asyncio.timeout(20):
            await body()
        await asyncio.sleep(0)  # what was cancelled last ends
        others = asyncio.all_tasks() - {asyncio.current_task()}
        assert not others, [str(one) for one in others]

    runner = asyncio.Runner(loop_factory=LOOPS[loop])
    runner.run(
        bounded()
    )  # if it fails, the loop stays: uvloop's end waits for connections that are open, forever
    runner.close()
    assert reports == []


async def after(seconds: float) -> None:
    passed = asyncio.Event()
    asyncio.get_running_loop().call_later(seconds, passed.set)
    await passed.wait()


def append(number: int, size: int = 0) -> AppendRequest:
    """A message with `size` bytes of pieces."""
    return AppendRequest("db", "i", number, 1, "dir", PLACE, [bytes(size)] if size else [], PLACE, PLACE)


LARGE = append(1, 1 << 20)
