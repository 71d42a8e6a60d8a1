"""The files of a primary and of a replica: what outlives a process, and what SQLite would read from them.

A database file has a record of the last entry that is fully applied and, during writes, of the entry up to which parts
may be applied. A `-wal` dies with its process, because no later process opens it.
"""

from __future__ import annotations

import msgspec
from tests.simulation.core.entries import State, changes

from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.replication.chunk import Chunk


class DatabaseFile:
    """A database file and its record; both outlive the process that writes them.

    keys: of writes, at the entry that it is certainly at; a primary's alone.
    """

    def __init__(self, start: Bookmark, keys: IdempotencyKeys | None = None) -> None:
        self.origin, self._first_keys = start, keys or IdempotencyKeys()
        self.keys = self._first_keys
        self.pages: State = {}
        self.applied = start
        self.goal: Bookmark | None = None

    def create_empty(self) -> None:
        """Starts with an empty file."""
        self.pages, self.applied, self.goal = {}, self.origin, None
        self.keys = self._first_keys

    def write(self, encoded: bytes) -> None:
        """Puts a chunk's pages into the file."""
        self.pages.update(changes(encoded))

    def put(self, pages: State) -> None:
        """Copies pages into the file."""
        self.pages.update(pages)

    def reach(self, position: Bookmark, keys: IdempotencyKeys | None = None) -> None:
        """The file holds everything up to `position` and nothing more. keys: there, if they are known."""
        self.applied, self.goal = position, None
        self.keys = keys or self.keys


class Frame(msgspec.Struct, frozen=True):
    """One chunk in a WAL."""

    position: Bookmark
    pages: State


class ReplicaFile:
    """A replica's files as one process uses them: a database file, a WAL, and how much of the WAL is visible."""

    def __init__(self, database: DatabaseFile, left_over: list[Frame]) -> None:
        self.database = database
        self.goal = database.goal
        self.published = database.applied
        self.view: State = dict(database.pages)
        self.wal: list[Frame] = []
        self._visible = 0
        self.start(left_over)

    def start(self, left_over: list[Frame]) -> None:
        """What an earlier process left in its WAL is not opened."""

    @property
    def ready(self) -> bool:
        """Whether readers may use the file. An earlier process's partly applied entries must be completed first."""
        return self.goal is None

    def append(self, chunk: Chunk, encoded: bytes) -> None:
        """Append a chunk without making it visible."""
        self.wal.append(Frame(chunk.position, dict(changes(encoded))))

    def cut(self, position: Bookmark) -> None:
        """Remove the chunks after `position`."""
        while len(self.wal) > self._visible and self.wal[-1].position != position:
            self.wal.pop()

    def publish(self, position: Bookmark) -> None:
        """Make everything up to `position` visible."""
        while self._visible < len(self.wal):
            frame = self.wal[self._visible]
            self._visible += 1
            self.view.update(frame.pages)
            if self.goal is not None and frame.position.sequence >= self.goal.sequence:
                self.goal = None
            if frame.position == position:
                break
        self.published = position

    def begin_checkpoint(self) -> None:
        """Copy some of the visible pages into the database file."""
        self.database.goal = self.published
        pages = sorted(self.view)
        self.database.put({page: self.view[page] for page in pages[: len(pages) // 2]})

    def end_checkpoint(self) -> None:
        """Copy the remaining pages, and restart the WAL with the unpublished frames."""
        self.database.put(self.view)
        self.database.reach(self.published)
        del self.wal[: self._visible]
        self._visible = 0
