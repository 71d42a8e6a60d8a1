"""The primary's copy: queries run here, and every commit becomes an entry. Used by the database's thread alone.

An entry also carries what came of its write, in few bytes, from which a repetition of the write is answered.

Its pages come out of SQLite's `-wal` file, where SQLite has just written them. The WAL hook tells how many frames the
WAL has after a commit; the commit's frames are those behind the last commit's, or all of them if SQLite has restarted
the WAL, which other salts in its header show. What lies behind the hook's count belongs to nobody: open and rolled-back
transactions leave frames there. Checksums are not computed again: these frames come out of the page cache into which
this very process put them, and SQLite itself reads pages from a WAL without checking. Salts and commit marks are
compared, so a count and a file that do not belong together are found out. The descriptor is the reader's own: SQLite
locks the database file and `-shm`, never `-wal`, so closing it drops no lock.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Sequence
from itertools import chain
from pathlib import Path
from typing import Final

import apsw
import msgspec

from raylite.actors import machine
from raylite.actors.core.history import encode_notes
from raylite.actors.core.piece import EntryWriter, Made
from raylite.actors.machine import boottime
from raylite.actors.sqlite.engine import Execution
from raylite.actors.sqlite.load import Load, LoadingEngine, opened
from raylite.actors.sqlite.snapshot import Snapshot, checked
from raylite.actors.sqlite.trace import row_bytes
from raylite.actors.storage.generation import Generation
from raylite.actors.storage.wal_format import (
    CHUNK_FRAMES,
    FRAME_BYTES,
    FRAME_HEADER,
    FRAME_HEADER_BYTES,
    HEADER_BYTES,
    PAGE_SIZE,
    WalHeader,
    frame_offset,
)
from raylite.policies import errors, limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import (
    BookmarkError,
    Corrupt,
    Error,
    KeyForgotten,
    OutcomeNotKept,
    StatementError,
    TransactionLost,
    Unavailable,
    Unreachable,
)
from raylite.policies.limits import OUTCOME_BYTES
from raylite.policies.query import Query, Rows, check_values
from raylite.policies.quorum import Members
from raylite.policies.status import CopyCheck


class Commit(msgspec.Struct, frozen=True):
    """One committed transaction in the WAL.

    database_pages: size of the database after it; pages: (page number, frame), ascending by page number, each page
    once, with the frame of its last version; generation: the WAL's salts, while which are the same the frames last.
    """

    page_size: int
    database_pages: int
    pages: list[tuple[int, int]]
    generation: bytes


class Recent(msgspec.Struct, frozen=True):
    """Frames `first` and after, as they are in the file."""

    first: int
    data: bytes


class WalReader:
    """The commits of one `-wal` file, which one connection writes.

    `commit` belongs to that connection's thread; `read` may be called from any.
    """

    def __init__(self, path: Path) -> None:
        """The file may not exist yet; it does at the first commit."""
        self._path = path
        self._fd = -1
        self._raw: bytes = b""
        self._header = WalHeader("little", 0, b"")
        self._frames, self._end = 0, HEADER_BYTES
        self._first_page = 0
        self._recent = Recent(1, b"")
        self.size = 0

    @property
    def generation(self) -> bytes:
        """The WAL's salts: when they change, frame numbers begin anew and earlier frames are gone."""
        return self._header.salts

    def commit(self, frames: int) -> Commit:
        """What was committed since the last call. frames: as the WAL hook reported, right after the COMMIT.

        Memory is bounded by the page numbers: pages are read again with `read`. Raises `Corrupt` if the frames are
        not one transaction of this WAL; nothing more can be taken from it then.
        """
        self._load_header()
        latest: dict[int, int] = {}
        database_pages, end = 0, self._end
        for first in range(self._frames + 1, frames + 1, CHUNK_FRAMES):
            count = min(CHUNK_FRAMES, frames + 1 - first)
            data = os.pread(self._fd, count * FRAME_BYTES, end)
            if len(data) != count * FRAME_BYTES:
                raise Corrupt(
                    "the primary's SQLite WAL file", f"frame {first}", f"the file ends before frame {frames}"
                )
            end += len(data)
            self._recent = Recent(first, data)
            for frame in range(first, first + count):
                ends_before = database_pages
                page, database_pages, salts, *_ = FRAME_HEADER.unpack_from(
                    data, (frame - first) * FRAME_BYTES
                )
                if salts != self._header.salts or ends_before or not page:
                    raise Corrupt(
                        "the primary's SQLite WAL file",
                        f"frame {frame}",
                        f"the frame is not part of the transaction that ends at frame {frames}",
                    )
                latest[page] = frame
        if not database_pages:
            raise Corrupt(
                "the primary's SQLite WAL file",
                f"frame {frames}",
                "SQLite reported a commit at this frame, but the frame does not end a new transaction "
                f"(the previous commit is at frame {self._frames})",
            )
        self._frames = frames
        self._first_page = latest.get(1, self._first_page)
        self.size = self._end = end
        pages = sorted((page, frame) for page, frame in latest.items() if page <= database_pages)
        return Commit(PAGE_SIZE, database_pages, pages, self._header.salts)

    def read(self, frame: int) -> bytes:
        """The page in a frame: what `Commit` named while the generation is the same, any page after that.

        Raises `Corrupt` if the file is shorter, OSError after `close`.
        """
        recent = self._recent
        offset = (frame - recent.first) * FRAME_BYTES + FRAME_HEADER_BYTES
        if 0 <= offset < len(recent.data):
            return recent.data[offset : offset + PAGE_SIZE]
        page = os.pread(self._fd, PAGE_SIZE, frame_offset(frame) + FRAME_HEADER_BYTES)
        if len(page) != PAGE_SIZE:
            raise Corrupt(
                "the primary's SQLite WAL file", f"frame {frame}", "the file ends before this frame"
            )
        return page

    def first_page(self) -> bytes | None:
        """Page 1 as it was last committed; None if it is in the database file. For the connection's thread."""
        if self._first_page and os.pread(self._fd, HEADER_BYTES, 0) == self._raw:
            return self.read(self._first_page)
        return None

    def checkpointed(self) -> None:
        """The WAL was copied to its end: `size` counts anew from the next commit's place in the file."""
        self.size = 0

    def close(self) -> None:
        """Closes the reader's own descriptor."""
        fd, self._fd = self._fd, -1
        self._recent = Recent(1, b"")
        if fd >= 0:
            os.close(fd)

    def _load_header(self) -> None:
        if self._fd < 0:
            self._fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        raw = os.pread(self._fd, HEADER_BYTES, 0)
        if raw != self._raw:
            self._header = WalHeader.decode(raw)
            self._raw, self._recent = raw, Recent(1, b"")
            self._frames, self._end = 0, HEADER_BYTES
            self._first_page = 0


_OF_THIS_COPY: Final = (Corrupt, Unavailable)
"""Errors that say nothing of the query: another copy may run it."""


_FIRST_PAUSE: Final = 0.0002
_LONGEST_PAUSE: Final = 0.02
"""Between looks whether a commit is an entry: usually that takes less than a millisecond."""


class Ran(msgspec.Struct, frozen=True):
    """What a query did.

    mark: the newest entry that it may have seen; committed: whether it made an entry; wal_bytes: in use after it.
    """

    execution: Execution
    mark: Bookmark
    committed: bool
    wal_bytes: int


class PrimaryFile:
    """An open copy at the end of the log of `writer`.

    Invariant: the database file holds only confirmed pages, so nothing is checkpointed while an entry in the WAL
    waits for its quorum.
    """

    def __init__(
        self, generation: Generation, writer: EntryWriter, hand_on: Callable[[Sequence[Made]], None]
    ) -> None:
        """`hand_on` takes every new piece in the log's order, whether or not anyone still waits for its query."""
        self.database = generation.database
        self._generation, self._writer, self._hand_on = generation, writer, hand_on
        self._keys = generation.keys
        self._asked: Sequence[Query] = ()
        self._snapshots: list[Snapshot] = []
        path = generation.database
        # Closing any descriptor of a file drops all locks that this process has on it, SQLite's too: this one stays
        # open for as long as SQLite's.
        self._pages = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            self.engine = LoadingEngine.writer(str(path), self._committed)
        except Error:
            os.close(self._pages)
            raise
        self._wal = WalReader(Path(f"{path}-wal"))

    def run(
        self, query: Query, seconds: float, refusal: Error | None = None, patience: float = math.inf
    ) -> Ran:
        """Runs a query, or of it only what reads if there is a refusal; what it committed is handed on by then.

        One that was run before, as its key tells, has the outcome that it had then; where nobody can tell it is not
        run, but `KeyForgotten`. patience: see `Tracer.start`.
        """
        before, known = self._writer.tail, self._known(query)
        if known is not None:
            return known
        self._asked = (query,)
        execution = self.engine.execute(query, seconds, refusal, patience)
        if query.repeated and _is_settled(execution) and self._writer.tail == before:
            # In the log though it changed nothing: an earlier attempt that is still on its way must not run after it.
            self._hand_on([self._writer.empty(self._notes([execution]))])
        self._asked = ()
        return self._ran(execution, before)

    def settle(self, query: Query) -> Ran:
        """What came of the write with this key; one that has not run never will. SQLite has no part in it."""
        before, known = self._writer.tail, self._known(query)
        if known is not None:
            return known
        self._asked = (query,)
        given_up = Execution([], False, StatementError("the write was abandoned after its response was lost"))
        self._hand_on([self._writer.empty(self._notes([given_up]))])
        self._asked = ()
        return self._ran(given_up, before)

    def skip(self, error: Error | None = None) -> Ran:
        """What is said of a query that need not run any more, or must not."""
        return self._ran(Execution([], False, error), self._writer.tail)

    def run_together(self, queries: Sequence[Query], seconds: float, until: float = math.inf) -> list[Ran]:
        """Runs queries in one transaction, which becomes one entry; see `Engine.execute_together`, also for `Apart`.

        Those that need not run, or must not, as their keys tell, hold up no others.
        """
        before, known = self._writer.tail, list(map(self._known, queries))
        self._asked = [query for query, one in zip(queries, known, strict=True) if one is None]
        try:
            executions = self.engine.execute_together(self._asked, seconds, until) if self._asked else []
        finally:
            self._asked = ()
        mark, size = self._writer.tail, self._wal.size
        ran = iter([Ran(one, mark, one.wrote and mark != before, size) for one in executions])
        return [one or next(ran) for one in known]

    def load(self, load: Load, seconds: float, refusal: Error | None = None) -> Ran:
        """Applies a whole file in one transaction, as `run`."""
        before = self._writer.tail
        return self._ran(self.engine.load(load, seconds, refusal), before)

    def replace(self, source: apsw.Connection) -> tuple[Bookmark, Ran]:
        """Makes the database what the one there is, as one entry; the bookmark of the entry before it."""
        before = self._writer.tail
        self.engine.replace(source)
        mark = self._writer.tail
        return before, Ran(Execution([], wrote=True), mark, mark != before, self._wal.size)

    def snapshot(self) -> tuple[Snapshot, Ran]:
        """The state that the database has now, and its bookmark in what a query would give that only reads."""
        first_page = self._wal.first_page() or os.pread(self._pages, PAGE_SIZE, 0)
        ran = Ran(Execution([], False), self._writer.tail, False, self._wal.size)
        snapshot = Snapshot(self.database, first_page, lambda: self._wal.size)
        self._snapshots = [one for one in self._snapshots if one.is_open] + [snapshot]
        return snapshot, ran

    def seen(self, deadline: float) -> Bookmark:
        """An entry that covers all that other connections have seen until now. Any thread but this file's may ask.

        They see a commit before it is an entry: what they found would be of no entry yet.
        """
        commits = self.engine.commits
        begun, pause = commits.begun, _FIRST_PAUSE
        while commits.ended < begun:
            if boottime() > deadline:
                raise Unreachable(
                    "the primary",
                    "the read timed out waiting for a concurrent write to be added to the log",
                )
            machine.here.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)
        return self._writer.whole

    @property
    def wal_bound(self) -> int:
        """How large the WAL may become: more while a snapshot is copied, for that keeps it from starting anew."""
        is_held = any(one.is_open for one in self._snapshots)
        return limits.WAL_SNAPSHOT_BYTES if is_held else limits.WAL_PAUSE_BYTES

    @property
    def lost_commit(self) -> bool:
        """Whether SQLite has committed what no entry was made of: nothing may follow it."""
        return self.engine.lost_commit

    def members(self, members: Members) -> None:
        """Makes an entry that changes the members, and hands it on."""
        self._hand_on([self._writer.members(members)])

    def checkpoint(self, confirmed: Bookmark) -> int:
        """Copies the WAL into the database file if all of it is confirmed; the WAL's bytes in use after that."""
        if confirmed.digest != self._writer.tail.digest:
            return self._wal.size
        self._generation.set_goal(confirmed)
        frames, copied = self.engine.checkpoint_passive()
        if frames != copied:
            return self._wal.size
        self._generation.set_certain(confirmed, self._keys)
        self._wal.checkpointed()
        return self._wal.size

    def check(self, actor: str, region: str) -> CopyCheck:
        """This copy, read whole in one snapshot."""
        return checked(self.engine, actor, region, self._writer.tail)

    def close(self) -> None:
        """Closes the copy without copying anything into the database file."""
        self._wal.close()
        self.engine.close()
        pages, self._pages = self._pages, -1
        if pages >= 0:
            os.close(pages)

    def _known(self, query: Query) -> Ran | None:
        """What this query came to if it was run before, `KeyForgotten` where nobody can tell; None if it is to run."""
        if not query.key:
            return None
        tail, known, sequence = self._writer.tail, self._keys.outcome(query.key), 0
        if known is not None:
            return Ran(decode_outcome(known), tail, True, self._wal.size)
        with contextlib.suppress(BookmarkError):
            since = Bookmark.parse(query.since)
            sequence = since.sequence if since.history == tail.history else 0
        if self._keys.may_have_forgotten(sequence):
            return self._ran(
                Execution([], False, KeyForgotten(f"the database with id {query.database}")), tail
            )
        return None

    def _notes(self, executions: Sequence[Execution]) -> bytes:
        """What the entry that is made next says of the queries that make it; a script's is made without a word."""
        notes = [
            query.key + encode_outcome(execution)
            for query, execution in zip(self._asked, executions, strict=bool(executions))
            if query.key and (execution.wrote or query.repeated)
        ]
        self._keys.remember(self._writer.tail.sequence + 1, notes)
        return encode_notes(notes)

    def _ran(self, execution: Execution, before: Bookmark) -> Ran:
        """What came of it. before: the newest entry when it began."""
        mark = self._writer.tail
        return Ran(execution, mark, mark != before, self._wal.size)

    def _committed(self, frames: int, executions: Sequence[Execution]) -> None:
        commit = self._wal.commit(frames)
        pages, notes = commit.pages, self._notes(executions)
        made: list[Made] = []
        made_bytes = 0
        for one in self._writer.write(commit.page_size, commit.database_pages, pages, self._wal.read, notes):
            made.append(one)
            made_bytes += one.size
            if made_bytes >= limits.APPEND_BYTES:
                self._hand_on(made)
                made, made_bytes = [], 0
        self._hand_on(made)


_STATEMENT_BYTES: Final = 64
"""About what a result without rows takes."""


def _is_settled(execution: Execution) -> bool:
    """Whether this is what comes of the query, also at another copy; reads need not be remembered."""
    if execution.error is None:
        return execution.wrote
    return isinstance(execution.error, TransactionLost) or not isinstance(execution.error, _OF_THIS_COPY)


class _Outcome(msgspec.Struct, frozen=True, array_like=True):
    results: list[Rows]
    wrote: bool
    error: tuple[str, tuple[str | int | float, ...]] | None


def encode_outcome(execution: Execution) -> bytes:
    """What to keep of it: all, or an `OutcomeNotKept` if its rows have more than OUTCOME_BYTES."""
    results, error = execution.results, execution.error
    size = sum([_STATEMENT_BYTES + sum(map(len, one.columns)) for one in results])
    for row in chain.from_iterable([one.rows for one in results]):
        size += row_bytes(row)
        if size > OUTCOME_BYTES:
            break
    if size > OUTCOME_BYTES:
        results, error = [], OutcomeNotKept(OUTCOME_BYTES)
    return msgspec.msgpack.encode(_Outcome(results, execution.wrote, errors.encode(error) if error else None))


def decode_outcome(encoded: bytes) -> Execution:
    """What was done; raises `Corrupt`."""
    try:
        found = msgspec.msgpack.decode(encoded, type=_Outcome)
        for one in found.results:
            check_values(one.rows)
        return Execution(found.results, found.wrote, errors.decode(*found.error) if found.error else None)
    except (ValueError, TypeError, RecursionError) as error:
        raise Corrupt(
            "the result that the primary saved for retries of a write",
            f"{len(encoded)} bytes",
            f"the result cannot be decoded: {error}",
        ) from error


class Replacement:
    """Makes a database what the whole file at `path` holds. undo: afterwards, text of the entry before it.

    The file may be removed from here on, while this waits for its turn.
    """

    def __init__(self, path: Path) -> None:
        """Raises `Unreachable` if the file has gone already."""
        self._source = opened(path)
        self.undo = ""

    def close(self) -> None:
        """Lets go of the file."""
        self._source.close()

    def run(self, file: PrimaryFile, _seconds: float, refusal: Error | None) -> Ran:
        """The work; raises the refusal, if there is one, or what `Engine.replace` raises. Nothing is changed then."""
        if refusal is not None:
            raise refusal.with_traceback(None)
        before, ran = file.replace(self._source)
        self.undo = str(before)
        return ran
