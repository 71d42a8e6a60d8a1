"""Runs a series of requests to a store in parallel, to hide their round trips, in bounded memory."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final, TypeVar

from raylite.actors.cold.object_store import BackgroundCall
from raylite.policies.backoff import Backoff
from raylite.protocol.errors import Unreachable
from raylite.protocol.limits import COLD_READ_AHEAD_BYTES, MAX_CONCURRENT_COLD_REQUESTS
from raylite.runtime.platform import machine

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")

_MAX_RETRIES: Final = 5
_BACKOFF: Final = Backoff(0.5, 8.0)


def map_with_read_ahead(
    job: Callable[[ItemT], ResultT],
    items: Iterable[ItemT],
    width: int = MAX_CONCURRENT_COLD_REQUESTS,
    size_of: Callable[[ItemT], int] = lambda _: 0,
    retries: int = _MAX_RETRIES,
) -> Iterator[ResultT]:
    """Yield `job(item)` for each item in order, with up to `width` jobs running or finished in advance.

    Together they have at most `COLD_READ_AHEAD_BYTES`, unless one is larger. A job that finds the store unreachable is
    retried for a while, because its failure would waste all earlier work. The retries end when the caller stops
    iterating, or another job's error reaches it.
    """
    running: deque[tuple[BackgroundCall[ResultT], int]] = deque()
    abandoned = machine.current_machine.new_threading_event()

    def call_with_retries(item: ItemT) -> ResultT:
        for attempt in range(retries):
            try:
                return job(item)
            except Unreachable:
                machine.current_machine.sleep(
                    _BACKOFF.delay_seconds(attempt, machine.current_machine.random())
                )
                if abandoned.is_set():
                    raise
        return job(item)

    try:
        for item in items:
            size = size_of(item)
            while running and size + sum(held for _, held in running) > COLD_READ_AHEAD_BYTES:
                yield running.popleft()[0].wait()
            running.append((BackgroundCall(partial(call_with_retries, item)), size))
            if len(running) == width:
                yield running.popleft()[0].wait()
        while running:
            yield running.popleft()[0].wait()
    finally:
        abandoned.set()
