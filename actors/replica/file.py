"""A replica's copy: a plain SQLite database in WAL mode that SQLite itself reads, written as SQLite writes.

Entries go into `-wal` and the WAL-index as soon as they arrive. To SQLite they are a transaction that is not committed
yet, so no reader sees them; when they are confirmed, the WAL-index header is published and they are.

A guard connection holds SQLite's write lock all the while. Without it a reader that meets the header between the stores
of its two copies would take the lock, recover, and wipe from the index whatever waits beyond.

While a checkpoint runs the guard is down and nothing is published, so no reader meets a torn header. Entries that wait
beyond the header are copied to a file without a name first, and put into the new WAL after it: memory stays bounded by
one piece.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import IO, Final

import apsw
import msgspec

from raylite.actors.core.chunk import Chunk, Header, Pages, decode_pages
from raylite.actors.platform import machine
from raylite.actors.platform.machine import boottime
from raylite.actors.replica.in_process import Marks
from raylite.actors.replica.wal_appender import Mark, WalAppender, Written
from raylite.actors.replica.wal_index import WalIndex
from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.connection import connect
from raylite.actors.storage.directory import Directory, Record
from raylite.actors.storage.files import Direct, Medium, full_as_error, full_or, is_full
from raylite.actors.storage.generation import Generation
from raylite.actors.storage.wal_format import FRAME_BYTES, PAGE_SIZE, start_frame
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Corrupt, Error, StorageFull

_RETRY_BYTES: Final = limits.WAL_CHECKPOINT_BYTES // 4


class Held(msgspec.Struct, frozen=True):
    """A piece beyond what is published. end: where its frames end; written: None if it has no pages."""

    position: Bookmark
    last: bool
    database_pages: int
    end: Mark
    written: Written | None


class ReplicaFile:
    """One copy, written by one thread. Readers are other connections, read-only, in this and other processes.

    `_held_from`: bytes of the WAL when they first kept a checkpoint from its end; None if the last one came there.

    Invariants: readers see exactly what `published` names, which is confirmed; `_held` follows it, piece by piece;
    the database file never holds anything that is not confirmed.
    `StorageFull` leaves all as it was, except where a checkpoint lost what waits; after that, as after `Corrupt`, every
    call raises `Corrupt`. Readers are not concerned.
    """

    def __init__(
        self, generation: Generation, medium: Medium | None = None, *, catches_up: bool = False
    ) -> None:
        """Opens the generation's file. Raises `Corrupt` if SQLite cannot, `StorageFull`.

        catches_up: nobody is to read it before `must_show` says what it lacks, and it has that.
        """
        self._generation = generation
        self.database = generation.database
        self.published = self.mark = generation.certain
        self.goal = generation.goal
        self._held: list[Held] = []
        self._hidden = 0
        self._due_bytes = limits.WAL_CHECKPOINT_BYTES
        self._held_from: int | None = None
        self._broken = ""
        self._catches_up = catches_up
        self._needed: Bookmark | None = None
        medium = medium or Direct()
        self._marks = Marks(generation.path, medium)
        self._guard = Guard(self.database)
        try:
            self._index = WalIndex(_beside(self.database, "shm"), medium)
            self._wal = WalAppender(_beside(self.database, "wal"), self._index, medium)
        except (
            BaseException
        ):  # who keeps the error keeps this, and with it the lock that the next attempt needs
            self._guard.close()
            raise
        self._marks.may_be_seen(self.mark)
        if self.serves:
            self._marks.is_shown(self.published)

    @classmethod
    def open(cls, directory: Directory, database_id: str) -> ReplicaFile:
        """The copy in this directory in a new generation, at `record.certain`: empty if nothing vouches for it."""
        return cls(Generation.begin(directory, database_id))

    @property
    def record(self) -> Record:
        """What the database file holds by itself."""
        return self._generation.record

    @property
    def ready(self) -> bool:
        """Whether readers may use the copy: not before what an earlier process left half done is whole again."""
        return self.goal is None

    @property
    def serves(self) -> bool:
        """Whether readers may begin now."""
        return self.goal is None and not self._catches_up

    def must_show(self, position: Bookmark) -> None:
        """The newest confirmed entry when the primary began to send. Any thread may call it."""
        self._needed = position

    @property
    def tail(self) -> Bookmark:
        """Where what was appended ends."""
        return self._held[-1].position if self._held else self.published

    @property
    def wal_bytes(self) -> int:
        """Bytes of the WAL in use, published or not."""
        return self._wal.size

    def append(self, chunks: Sequence[Chunk], encoded: Sequence[bytes | memoryview]) -> None:
        """Puts pieces behind the tail; readers see nothing of them. An entry may come in many calls.

        chunks: what `encoded` are, each known to follow the one before. Raises `Corrupt` if one cannot be applied,
        `StorageFull`; the pieces before it were taken.
        """
        self._check()
        for chunk, one in zip(chunks, encoded, strict=True):
            try:
                header, pages = decode_pages(one)
            except Corrupt as error:
                raise self._break(error.reason) from error
            self._put(chunk.position, header, pages)

    def publish(self, position: Bookmark) -> None:
        """Shows all up to this entry, whole: every snapshot taken from now on has it. It must be confirmed.

        `mark` is raised before. Until the goal of an earlier process is passed, this only notes the place. Raises
        `Corrupt` if the entry is not held, or the goal is not in this log.
        """
        self._check()
        count = self._count_to(position)
        if count and not self._held[count - 1].last:
            raise self._break(f"bookmark {position} is not the end of a log entry")
        self.mark = position
        self._marks.may_be_seen(position)
        self._hidden = count
        if self._passes_goal(count):
            self._show(count)
            needed = self._needed
            if self._catches_up and needed is not None:
                self._catches_up = (position.epoch, position.sequence) < (needed.epoch, needed.sequence)
            if not self._catches_up:
                self._marks.is_shown(position)

    def cut(self, position: Bookmark) -> None:
        """Takes back all that was appended behind this place; raises `Corrupt` if that was published already."""
        self._check()
        count = self._count_to(position)
        if count < self._hidden:
            raise self._break(f"cannot roll back to {position}, because later entries are committed")
        if count < len(self._held):
            self._wal.cut(self._held[count - 1].end if count else self._wal.published)
            del self._held[count:]

    def take_back(self) -> Bookmark:
        """Forgets what no reader sees, and returns what they see; what is confirmed comes again."""
        if not self.ready:
            self._hidden, self.mark = 0, self.published
        self.cut(self.published)
        return self.published

    def checkpoint(self) -> bool:
        """Copies what is published into the database file; whether the WAL is empty of it after that.

        Waits up to `limits.CHECKPOINT_WAIT_SECONDS` for readers whose snapshots need the WAL. Raises `StorageFull`.
        """
        self._check()
        if not self.ready:
            return False
        if not self._wal.published.frames:
            self._generation.set_certain(self.published)
            return True
        self._generation.set_goal(self.published)
        path = self._generation.path
        with full_as_error(path), tempfile.TemporaryFile(dir=path) as spare:
            try:
                with self._guard.lowered():
                    if not self._guard.copy_wal():
                        return False
                    self._generation.set_certain(self.published)
                    self._set_aside(spare)
                    self._guard.restart_wal()
            finally:
                self._broken = "" if self._guard.is_up else "another SQLite connection took the write lock"
            return self._take_up(spare)

    def checkpoint_if_due(self) -> None:
        """`checkpoint` if the WAL has grown enough since the last one, or since readers kept it from its end."""
        if self.wal_bytes >= self._due_bytes:
            done = self.checkpoint()
            if done or self._held_from is None:
                self._held_from = None if done or not self.ready else self.wal_bytes
            self._due_bytes = limits.WAL_CHECKPOINT_BYTES if done else self.wal_bytes + _RETRY_BYTES

    @property
    def held_back_bytes(self) -> int:
        """How much was written since readers keep the WAL from being emptied; 0 if they do not."""
        since = self._held_from
        return 0 if since is None else self.wal_bytes - since

    def lives(self) -> None:
        """Readers of other processes may go on. Any thread may call it."""
        self._marks.lives()

    def forget(self) -> None:
        """Makes the next generation of this directory begin with an empty copy."""
        self._generation.forget()

    def close(self) -> None:
        """Closes the copy, and checkpoints nothing.

        Every reader of this process must be closed before: closing our descriptor of `-shm` drops its locks.
        """
        self._broken = self._broken or "the file is closed"
        self._guard.close()
        self._wal.close()
        self._index.close()
        self._marks.close()

    # Appending

    def _put(self, position: Bookmark, header: Header, pages: Pages) -> None:
        inside = bool(self._held) and not self._held[-1].last
        if position.sequence != self.tail.sequence + (not inside):
            raise self._break(f"log entry {position} cannot follow {self.tail}")
        if pages.numbers:
            frames = self._frames(position, header, pages)
            written = self._wal.append(frames, leads=not inside)
        elif inside:
            raise self._break(f"log entry {position} continues with a part that has no pages")
        else:
            written = None
        self._held.append(Held(position, header.last, header.database_pages, self._wal.end, written))

    def _frames(self, position: Bookmark, header: Header, pages: Pages) -> bytearray:
        count = len(pages.numbers)
        if header.page_size != PAGE_SIZE:
            raise self._break(f"log entry {position} has an unexpected page size ({header.page_size})")
        frames = bytearray(count * FRAME_BYTES)
        for index, (number, content) in enumerate(zip(pages.numbers, pages.contents, strict=True)):
            commits = header.last and index == count - 1
            start_frame(frames, index, number, header.database_pages if commits else 0, content)
        return frames

    # Publishing

    def _count_to(self, position: Bookmark) -> int:
        """How many held pieces there are up to this place."""
        if position.digest == self.published.digest:
            return 0
        for count, held in enumerate(self._held, 1):
            if held.position.digest == position.digest:
                return count
        raise self._break(
            f"log entry {position} is not among the entries that the replica received after {self.published}"
        )

    def _passes_goal(self, count: int) -> bool:
        """Whether the copy is whole once the first `count` pieces show."""
        goal = self.goal
        if goal is None or any(
            held.last and held.position.digest == goal.digest for held in self._held[:count]
        ):
            return True
        if self.mark.sequence >= goal.sequence or self.mark.epoch > goal.epoch:
            raise self._break(
                f"file may contain parts of entry {goal}, which is not in the log up to {self.mark}"
            )
        return False

    def _show(self, count: int) -> None:
        shown = self._held[:count]
        for held in reversed(shown):  # with the first of them recovery finds all, before that none
            if held.written:
                self._wal.complete(held.written)
        commits = [held for held in shown if held.written and held.last]
        if commits:
            self._wal.publish(commits[-1].end, commits[-1].database_pages)
        self.published, self.goal, self._hidden = self.mark, None, 0
        del self._held[:count]

    # Checkpoints

    def _set_aside(self, spare: IO[bytes]) -> None:
        for held in self._held:
            if held.written:
                spare.write(self._wal.read(held.written))
        spare.seek(0)

    def _take_up(self, spare: IO[bytes]) -> bool:
        """Puts what was set aside behind the beginning of the new WAL, if there is a new one."""
        waiting = self._held
        try:
            if not self._wal.reload():
                return False
            self._held = []
            for held in waiting:
                self._held.append(self._again(held, spare))
        except BaseException as error:
            self._break(
                "uncommitted log entries were lost during a checkpoint: "
                f"{error.summary if isinstance(error, Error) else error}"
            )
            raise
        return True

    def _again(self, held: Held, spare: IO[bytes]) -> Held:
        written = held.written
        if written:
            size = (written.end.frames - written.start.frames) * FRAME_BYTES
            written = self._wal.append(bytearray(spare.read(size)), leads=bool(written.head))
        return msgspec.structs.replace(held, end=self._wal.end, written=written)

    # Errors

    def _check(self) -> None:
        if self._broken:
            raise Corrupt("a replica's database file", str(self.database), self._broken)

    def _break(self, reason: str) -> Corrupt:
        self._broken = reason
        return Corrupt("a replica's database file", str(self.database), reason)


def _beside(database: Path, suffix: str) -> Path:
    return database.with_name(f"{database.name}-{suffix}")


class Guard:
    """The connection that holds SQLite's write lock, from its making to `close` but while it is lowered, and
    checkpoints.

    It holds the lock with BEGIN IMMEDIATE and ends that with COMMIT alone: ROLLBACK wipes the WAL-index beyond the
    header, where entries wait. It writes nothing itself, and is used by one thread.
    """

    def __init__(self, database: Path) -> None:
        """Reads page 1 alone, so it opens a file that is not whole yet. Raises `Corrupt`, `StorageFull`."""
        self._database = database
        with sqlite_errors(database):
            self._connection = connect(str(database), apsw.SQLITE_OPEN_READWRITE)
        with sqlite_errors(database, self._connection):
            self._connection.set_busy_timeout(int(limits.CHECKPOINT_WAIT_SECONDS * 1000))
            self._connection.execute("PRAGMA wal_autocheckpoint=0")
            self._connection.execute("BEGIN IMMEDIATE")

    @contextlib.contextmanager
    def lowered(self) -> Generator[None]:
        """Lets go of the lock and of the snapshot that comes with it; raises `Corrupt` if another took the lock."""
        with sqlite_errors(self._database, self._connection):
            self._connection.execute("COMMIT")
            try:
                yield
            finally:
                self._connection.execute("BEGIN IMMEDIATE")

    @property
    def is_up(self) -> bool:
        """Whether it holds the lock."""
        return self._connection.in_transaction

    def copy_wal(self) -> bool:
        """Copies the WAL into the database file as far as snapshots allow; whether that was all of it.

        Nothing is published meanwhile, so of readers that overlap all soon have the newest state: it waits a while.
        """
        self._connection.execute("PRAGMA synchronous=OFF")
        until = boottime() + limits.CHECKPOINT_WAIT_SECONDS
        while True:
            try:
                frames, copied = self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
            except apsw.BusyError:  # another client's checkpoint is under way
                return False
            if frames == copied >= 0 or boottime() >= until:
                return frames == copied >= 0
            machine.here.sleep(limits.CHECKPOINT_WAIT_SECONDS / 50)

    def restart_wal(self) -> None:
        """Empties a WAL that was copied whole, if within `limits.CHECKPOINT_WAIT_SECONDS` no snapshot needs it."""
        with contextlib.suppress(apsw.BusyError):
            self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)

    def close(self) -> None:
        """Closes the connection; nothing is checkpointed."""
        if self.is_up:
            self._connection.execute("COMMIT")
        self._connection.close()


@contextlib.contextmanager
def sqlite_errors(database: Path, connection: Connection | None = None) -> Generator[None]:
    """Turns errors of SQLite and of the file system into `StorageFull`, `Corrupt` and OSError."""
    try:
        yield
    except OSError as error:
        raise full_or(error, str(database)) from error
    except apsw.Error as error:
        told = OSError(connection.system_errno if connection else 0, str(error))
        if isinstance(error, apsw.FullError) or (isinstance(error, apsw.IOError) and is_full(told)):
            raise StorageFull(str(database), f"SQLite has no space to write the file ({error})") from error
        if isinstance(error, apsw.BusyError):
            reason = "another SQLite connection has locked the file and may have changed it"
        else:
            reason = f"SQLite could not use the file ({error})"
        raise Corrupt("a replica's database file", str(database), reason) from error
