"""A bucket behind the port to object stores: it can be away, refuse, hang, reorder, or be out of some nodes' reach."""

from __future__ import annotations

import contextvars
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator, MutableMapping
from random import Random
from typing import TypeVar

from greenlet import getcurrent
from tests.simulation.system.loop import Device, Loop, running

from raylite.actors.cold.store import PAGE_OBJECTS, ObjectInfo
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable

ADDRESS = "simulated://bucket"
LISTED_OBJECT_BYTES = 300
"""What one object adds to the response to a listing."""
LATE_WRITES, LATE_READS = 0.5, 0.03
"""While a bucket reorders, these shares of the requests are late, by up to `Bucket.late_seconds`.

Many late writes keep a view current for long, and a rare late read makes one stale. Equal shares find fewer races.
"""

ResultT = TypeVar("ResultT")


class Objects(MutableMapping[str, tuple[bytes, float]]):
    """The content and modification time of each object, with an index of the names for listings."""

    def __init__(self) -> None:
        self._objects: dict[str, tuple[bytes, float]] = {}
        self._names: list[str] = []

    def __getitem__(self, name: str) -> tuple[bytes, float]:
        return self._objects[name]

    def __setitem__(self, name: str, value: tuple[bytes, float]) -> None:
        if name not in self._objects:
            insort(self._names, name)
        self._objects[name] = value

    def __delitem__(self, name: str) -> None:
        del self._objects[name], self._names[bisect_left(self._names, name)]

    def __iter__(self) -> Iterator[str]:
        return iter(self._objects)

    def __len__(self) -> int:
        return len(self._objects)

    def names(self, prefix: str, after: str) -> list[str]:
        first = max(bisect_left(self._names, prefix), bisect_right(self._names, after))
        return self._names[first : bisect_left(self._names, prefix + "\U0010ffff")]


class Bucket:
    """An object store. seconds: how long a call travels at most; error: what every call raises now, None for nothing.

    The requests of all callers queue. Each takes `request_seconds`, and more by its size.
    """

    request_seconds = 0.0002
    bytes_per_second = 100e6
    late_seconds = 2.0

    def __init__(self, loop: Loop, clock: Callable[[], float], address: str = ADDRESS) -> None:
        self.path_or_url = address
        self.requests = self.bytes_read = 0
        self._server = Device(loop)
        self.seconds = 0.02
        self.error: Error | None = None
        self.is_hanging = False
        self.unreachable_from: set[str] = set()
        self.stalled_from: set[str] = set()
        """The nodes whose requests get no response until the store's timeout."""
        self.round_trips: dict[str, float] = {}
        """The seconds that a request from each distant node takes in addition."""
        self.reordering: Random | None = None
        """If it is set, it chooses the requests that are late, so that whole series of others overtake them."""
        self.objects = Objects()
        self._loop, self._clock = loop, clock

    def put(self, name: str, data: bytes) -> bool:
        self._wait()
        self._serve(len(data))
        new = (bytes(data), self._clock())
        is_new = self._arrive(lambda: self.objects.setdefault(name, new) is new, LATE_WRITES)
        self._wait()
        return is_new

    def ensure_object_durable(self, name: str) -> None:
        self._wait()
        self._serve()
        self._arrive(lambda: None)

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        self._wait()
        found = self._arrive(lambda: self.objects.get(name))
        data = found and found[0][first : None if size is None else first + size]
        self.bytes_read += len(data or b"")
        self._serve(len(data or b""))
        return data

    def list(self, prefix: str, after: str = "", *, one_page: bool = False) -> list[ObjectInfo]:
        def look() -> list[ObjectInfo]:
            names = self.objects.names(f"{prefix}/" if prefix else "", after)
            page = names[:PAGE_OBJECTS] if one_page else names
            return [ObjectInfo(name, len(self.objects[name][0]), self.objects[name][1]) for name in page]

        self._wait()
        listed = self._arrive(look)
        self._serve(LISTED_OBJECT_BYTES * len(listed))
        return listed

    def delete(self, name: str) -> None:
        self._wait()
        self._serve()
        self._arrive(lambda: self.objects.pop(name, None), LATE_WRITES)

    def now(self) -> float:
        self._wait()
        self._serve()
        return self._clock()

    def _arrive(self, effect: Callable[[], ResultT], late_share: float = LATE_READS) -> ResultT:
        """Let a request take effect. A late one does so even if its process has been stopped or killed since."""
        chance = self.reordering
        if chance is None or getcurrent() is self._loop.hub or chance.random() >= late_share:
            return effect()
        seconds, results = chance.uniform(0, self.late_seconds), []
        arrival = chance.choice((seconds, seconds, 0.0))  # if the response is late instead, it is stale
        self._loop.call_later(arrival, lambda: results.append(effect()), context=contextvars.Context())
        while not results:
            self._loop.park(seconds)
        return results[0]

    def _serve(self, size: int = 0) -> None:
        self.requests += 1
        if (process := running.get()) and (seconds := self.round_trips.get(process.node)):
            self._loop.park(seconds)
        self._server.occupy(self.request_seconds + size / self.bytes_per_second)

    def _wait(self) -> None:
        """A call travels, and fails if the bucket says no by then. Whoever founds a system asks it at once."""
        if getcurrent() is not self._loop.hub:
            self._loop.park(self._loop.random.uniform(0, self.seconds))
            while self.is_hanging:
                self._loop.park(1.0)
        if (process := running.get()) and process.node in self.stalled_from:
            self._loop.park(limits.OBJECT_STORE_TIMEOUT_SECONDS)
            raise Unreachable("the bucket", "the request timed out")
        if process and process.node in self.unreachable_from:
            raise Unreachable("the bucket", f"{process.node} has no route to it")
        if self.error is not None:
            raise self.error
