"""A replica's copy, read by other processes of its node, who ask nobody (docs/internals/architecture.md).

The file `marks` lies beside the database, and says what is to be seen there. Whoever reads shares its lock; the next
process of that copy takes the lock alone, and empties the file, before it moves the database away.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import struct
import threading
from collections import deque
from functools import lru_cache
from pathlib import Path
from typing import Final

from raylite.actors.platform import machine
from raylite.actors.platform.machine import boottime
from raylite.actors.replica.read_counter import ReadCounter
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import Execution
from raylite.actors.storage.directory import DATABASE, MARKS, generations_at
from raylite.actors.storage.files import Medium, full_or
from raylite.policies import limits
from raylite.policies.bookmark import PACKED_BYTES, Bookmark
from raylite.policies.config import DEFAULT_CONFIG, Config
from raylite.policies.errors import Error
from raylite.policies.query import Query

_SEEN: Final = 0
_SHOWN: Final = 2 * PACKED_BYTES
_ALIVE: Final = 4 * PACKED_BYTES
_TIME = struct.Struct("=d")
_BOOT: Final = _ALIVE + _TIME.size
_BYTES: Final = _BOOT + 36
_LOOKS: Final = 100
_Reader = tuple[int, Engine | None]
"""A descriptor of the marks, to which the lock belongs, and a connection once it was needed."""
_FINDING: Final = threading.Lock()
_FOUND: Final[dict[Path, InProcessReplica]] = {}


def this_boot() -> bytes:
    """What names this boot of the machine."""
    return machine.here.boot().encode()[: _BYTES - _BOOT].ljust(_BYTES - _BOOT)


class Marks:
    """What a replica says of its copy. Each entry is there twice, in an order that shows a reader when it is torn.

    It counts in this boot of the machine alone: copies are not synced, and the clock of a later one begins anew.
    """

    def __init__(self, folder: Path, medium: Medium) -> None:
        """Raises `StorageFull`."""
        path = folder / MARKS
        try:
            path.write_bytes(bytes(_BOOT) + this_boot())
        except OSError as error:
            raise full_or(error, str(path)) from error
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), _BYTES)
        self._memory, self._medium = memoryview(self._map), medium

    def may_be_seen(self, place: Bookmark) -> None:
        """From now on a reader may find all up to this entry."""
        self._put(_SEEN, place)

    def is_shown(self, place: Bookmark) -> None:
        """Every reader that begins now finds all up to this entry."""
        self._put(_SHOWN, place)

    def lives(self) -> None:
        """The replica is there; to be said again within `limits.NEAR_SECONDS`."""
        _TIME.pack_into(self._memory, _ALIVE, boottime())

    def close(self) -> None:
        """Lets go of the file."""
        self._memory.release()
        self._map.close()

    def _put(self, at: int, place: Bookmark) -> None:
        packed = place.pack()
        self._medium.copy(self._memory, at + PACKED_BYTES, packed)
        self._medium.barrier()
        self._medium.copy(self._memory, at, packed)
        self._medium.barrier()


class InProcessReplica:
    """A copy that another process of this node writes. Any thread of the process that opened it may read.

    `_engines`: all connections. Invariant: a process has one generation of a copy open at a time, for they have the
    same file, and SQLite keeps one state of each file in a process, with the WAL that it first had.
    """

    def __init__(self, folder: Path, config: Config = DEFAULT_CONFIG) -> None:
        """Use `find`. Raises OSError or ValueError if there is none in this folder that this process may read."""
        self._folder, self._process, self._config = folder, os.getpid(), config
        with (folder / MARKS).open("rb") as file:
            self._map = mmap.mmap(file.fileno(), _BYTES, access=mmap.ACCESS_READ)
        if self._map[_BOOT:] != this_boot():
            raise ValueError("the replica's copy was written before the last reboot")
        self._idle: deque[_Reader] = deque()
        self._engines: list[Engine] = []
        self._closed = False
        self.counter = ReadCounter()
        self._place_of = lru_cache(_LOOKS)(Bookmark.unpack)

    @classmethod
    def find(cls, place: Path, config: Config = DEFAULT_CONFIG) -> InProcessReplica | None:
        """The copy of the replica whose directory is `place`, or lately one beside it; None if none lives there."""
        if not _FINDING.acquire(blocking=False):  # another thread's, or one's that was lost in a fork
            return None
        try:
            last = _FOUND.get(place)
            if last is not None:
                if last.lives:
                    return last
                last.close()
                if last.is_read:  # a read is at its end, or this is a fork: there it stays so
                    return None
            for folder in generations_at(place):
                with contextlib.suppress(OSError, ValueError):
                    _FOUND[place] = found = cls(folder, config)
                    if found.lives:
                        return found
            return None
        finally:
            _FINDING.release()

    @staticmethod
    def close_dead() -> None:
        """Lets go of copies whose replicas have gone, and of the disk's space that they take."""
        if not _FINDING.acquire(blocking=False):
            return
        try:
            for one, found in [*_FOUND.items()]:
                if not found.lives:
                    found.close()
                    if not found.is_read:
                        del _FOUND[one]
        finally:
            _FINDING.release()

    @property
    def is_read(self) -> bool:
        """Whether it has connections."""
        return bool(self._engines)

    @property
    def lives(self) -> bool:
        """Whether it is open, and its replica was there a moment ago."""
        (alive,) = _TIME.unpack_from(self._map, _ALIVE)
        return not self._closed and boottime() - alive < limits.NEAR_SECONDS and os.getpid() == self._process

    def read(
        self, query: Query, seen: Bookmark | None, seconds: float = limits.NEAR_QUERY_SECONDS
    ) -> tuple[Execution, Bookmark] | None:
        """What a query that only reads comes to within `seconds`, and an entry that covers all it has found.

        None if the copy does not surely show what was `seen`, or somebody else has to judge the query. What an entry of
        an earlier epoch is worth only the replica knows.
        """
        reader = self._reader()
        if reader is None:
            return None
        marks, engine = reader
        try:
            machine.here.share_file(marks)
            shown = self._place(_SHOWN)
            if shown is None:
                return None
            if seen is not None and (
                (shown.history, shown.epoch) != (seen.history, seen.epoch) or shown.sequence < seen.sequence
            ):
                return None
            if engine is None:
                engine = Engine.guest(str(self._folder / DATABASE), self._config)
                self._engines.append(engine)
            execution = engine.execute(query, seconds)
            machine.here.memory_barrier()  # a mark that was loaded before the query's snapshot might not cover it
            mark = self._place(_SEEN)
        except (BlockingIOError, Error):
            return None
        except BaseException:  # a signal's: the statement may be open, and later ones would find what it saw
            if engine is not None:
                self._engines.remove(engine)
                engine.close()
                engine = None
            raise
        finally:
            machine.here.unlock_file(marks)
            self._idle.append((marks, engine))
            if self._closed or len(self._idle) > limits.NEAR_CONNECTIONS:
                self.release(0 if self._closed else limits.NEAR_CONNECTIONS)
        if mark is None or execution.wrote or execution.forward or execution.error is not None:
            return None
        self.counter.add(query.statements, execution.results)
        return execution, mark

    def close(self) -> None:
        """Ends reading. A fork leaves SQLite's connections alone."""
        self._closed = True
        self.release()

    def release(self, kept: int = 0) -> None:
        """Closes what no thread uses, but for so many connections."""
        while len(self._idle) > kept and os.getpid() == self._process:
            try:
                marks, engine = self._idle.pop()
            except IndexError:
                return
            os.close(marks)
            if engine:
                engine.close()
                self._engines.remove(engine)

    def _reader(self) -> _Reader | None:
        """One that is idle, or a new one; None if the copy has gone."""
        try:
            return self._idle.pop()
        except IndexError:
            pass
        try:
            return os.open(self._folder / MARKS, os.O_RDONLY | os.O_CLOEXEC), None
        except OSError:
            return None

    def _place(self, at: int) -> Bookmark | None:
        """The entry there; None if there is none, or it changes all the time."""
        for _ in range(_LOOKS):
            first = self._map[at : at + PACKED_BYTES]
            # The writer stores the first copy last. This load must precede those of the second copy and the WAL-index.
            machine.here.memory_barrier()
            if first == self._map[at + PACKED_BYTES : at + 2 * PACKED_BYTES]:
                return self._place_of(first) if any(first) else None
        return None
