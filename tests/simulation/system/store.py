"""A bucket behind the port to object stores: it can be away, refuse, hang, or be out of some nodes' reach."""

from __future__ import annotations

from collections.abc import Callable

from greenlet import getcurrent
from tests.simulation.system.loop import Loop, running

from raylite.actors.cold.store import PAGE_OBJECTS, ObjectInfo
from raylite.protocol.errors import Error, Unreachable

ADDRESS = "simulated://bucket"


class Bucket:
    """An object store. seconds: how long a call takes at most; error: what every call raises now, None for nothing."""

    path_or_url = ADDRESS

    def __init__(self, loop: Loop, clock: Callable[[], float]) -> None:
        self.seconds = 0.02
        self.error: Error | None = None
        self.is_hanging = False
        self.unreachable_from: set[str] = set()
        self.objects: dict[str, tuple[bytes, float]] = {}
        self._loop, self._clock = loop, clock

    def put(self, name: str, data: bytes) -> bool:
        self._wait()
        is_new = name not in self.objects
        self.objects.setdefault(name, (bytes(data), self._clock()))
        self._wait()
        return is_new

    def ensure_object_durable(self, name: str) -> None:
        self._wait()

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        self._wait()
        found = self.objects.get(name)
        if found is None:
            return None
        return found[0][first:] if size is None else found[0][first : first + size]

    def list(self, prefix: str, after: str = "", *, one_page: bool = False) -> list[ObjectInfo]:
        self._wait()
        inside = f"{prefix}/" if prefix else ""
        return sorted(
            ObjectInfo(name, len(data), modified)
            for name, (data, modified) in self.objects.items()
            if name.startswith(inside) and name > after
        )[: PAGE_OBJECTS if one_page else None]

    def delete(self, name: str) -> None:
        self._wait()
        self.objects.pop(name, None)

    def now(self) -> float:
        self._wait()
        return self._clock()

    def _wait(self) -> None:
        """A call travels, and fails if the bucket says no by then. Whoever founds a system asks it at once."""
        if getcurrent() is not self._loop.hub:
            self._loop.park(self._loop.random.uniform(0, self.seconds))
            while self.is_hanging:
                self._loop.park(1.0)
        if (process := running.get()) and process.node in self.unreachable_from:
            raise Unreachable("the bucket", f"{process.node} has no route to it")
        if self.error is not None:
            raise self.error
