"""What a primary keeps in cold storage: confirmed entries in segments, snapshots when due, and nothing too old.

All of it happens beside the writer: bytes come from followers, snapshots are made from cold storage itself, and what
blocks runs in threads of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Protocol, TypeVar

from raylite.actors import machine, threads
from raylite.actors.cold import timeline
from raylite.actors.cold.archive import Archive, Held
from raylite.actors.cold.boot import open_archive
from raylite.actors.cold.fork import fork
from raylite.actors.cold.manifest import State
from raylite.actors.cold.names import SnapshotName, is_manifest
from raylite.actors.cold.past import Past, copied, execute, verify
from raylite.actors.cold.restore import restore
from raylite.actors.cold.retention import Retention
from raylite.actors.cold.snapshot import FilePages, Run, write_snapshot
from raylite.actors.cold.upload_schedule import UploadState
from raylite.actors.cold.uploader import Source, Uploader
from raylite.actors.core import messages as m
from raylite.actors.executor import DaemonExecutor
from raylite.actors.machine import boottime, token_hex, wall, wall_us
from raylite.actors.primary.relay import Relay
from raylite.actors.sqlite.execution import Execution
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.files import RealFiles, full_as_error
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.actors.transfers import Taken
from raylite.policies import limits
from raylite.policies.backoff import Backoff
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import (
    Corrupt,
    Error,
    Invalid,
    NotAllowed,
    Overloaded,
    StorageFull,
    Unreachable,
)
from raylite.policies.query import Query
from raylite.policies.status import TimeSpan, Verified
from raylite.policies.system import Settings

T = TypeVar("T")
_THREADS, _QUERIES = 2, 8
_SCRATCH = "scratch-"


def as_problem(error: Error) -> str:
    """Describe an error for `raylite status`. The advice is kept only where an operator can act on it."""
    if isinstance(error, StorageFull):
        return f"{error.summary}. Free space on that disk"
    if isinstance(error, Invalid) and error.advice:
        return f"{error.summary}. {error.advice.removesuffix('.')}"
    return error.summary


class _Ground:
    """What work with cold storage stands on in an actor. threads: of its own, so that nothing else holds it up."""

    def __init__(self, threads: int = 1) -> None:
        self._threads = DaemonExecutor(threads, "cold-storage")
        self._is_closed = False

    def now(self) -> float:
        """Seconds, also of a suspended machine."""
        return boottime()

    def jitter(self) -> float:
        """From 0 to 1."""
        return machine.here.random()

    def nonce(self) -> str:
        """16 random hexadecimal digits."""
        return token_hex(8)

    async def work(self, job: Callable[[], T]) -> T:
        """Run `job` in a thread. Raise `Unreachable` if `close` is called before it starts.

        A store can hang, so a cancelled caller does not wait for the thread. The job must therefore borrow no
        descriptor or connection, and use only scratch folders within the primary's directory.
        """

        def checked() -> T:
            self._check_open()
            return job()

        self._check_open()
        return await asyncio.get_running_loop().run_in_executor(self._threads, checked)

    def _check_open(self) -> None:
        if self._is_closed:
            raise Unreachable(
                "cannot use cold storage", "the primary stopped before it could send the request"
            )

    def close(self) -> None:
        """What has not begun does not begin; whoever runs is not waited for."""
        self._is_closed = True
        self._threads.shutdown(wait=False)


class ConfirmedSource(Source, Protocol):
    """A source that knows how much it has."""

    def confirmed_bytes(self) -> int:
        """How many bytes of pieces this reign has confirmed."""
        ...

    def trim(self, held: Bookmark) -> None:
        """Cold storage holds everything up to this entry, so the source need not."""
        ...

    def epochs(self) -> tuple[tuple[int, int], ...]:
        """The table of epochs, see `History`."""
        ...


class Archiving:
    """One database's archive, as its primary keeps it.

    directory: its primary's; past: where all copies on this node have earlier states; clock_us: dates its entries;
    refusal: why nothing may be written now, for too much waits to be uploaded.
    """

    def __init__(
        self,
        settings: Settings,
        database_id: str,
        source: ConfirmedSource,
        directory: Path,
        past: Path,
        clock_us: Callable[[], int] = wall_us,
    ) -> None:
        self._clock_us = clock_us
        self._past = Past(past, RealFiles(), wall)
        self._address, self._system_id, self._database_id = settings.cold, settings.system_id, database_id
        self._source, self._directory = source, directory
        self._uploading, self._keeping, self._reading = _Ground(), _Ground(), _Ground(_THREADS)
        self._long = _Ground(_QUERIES)  # they take as long as their callers like
        self._scratch = f"{_SCRATCH}{token_hex(4)}-"  # threads of the reign before may still be at theirs
        self._uploader: Uploader | None = None
        self.refusal: Overloaded | None = None
        self._problem = "the primary has not connected to cold storage yet"
        self._advanced = asyncio.Event()
        self._ready = asyncio.Event()
        self._damaged: tuple[str, ...] = ()
        self._lost = ""
        self._swept_at, self._restore_at = -limits.COLD_SWEEP_SECONDS, 0.0
        self._unreadable: Error | None = None
        self._checked: SnapshotName | None = None
        self._retention_seconds, self._config = settings.retention_seconds, settings.config

    # What the primary is told

    def state(self) -> UploadState:
        """How uploads stand; a problem with snapshots or retention is one of these, too."""
        if self._uploader is None:
            return UploadState("", 0, 0.0, self._problem)
        state = self._uploader.state()
        return state if state.problem else UploadState(
            state.held, state.waiting_bytes, state.waiting_seconds, self._problem
        )  # fmt: skip

    def confirmed(self) -> None:
        """Note that more entries are committed. This is called on the write path, so it must be cheap."""

    # What is asked of it

    async def flush(self, place: Bookmark) -> None:
        """Returns once everything up to the confirmed entry `place` is held; raises `Unreachable`."""
        uploader = await self._opened()
        await uploader.flush(place, limits.COLD_FLUSH_SECONDS)

    async def moment(self, time_us: int) -> str:
        """The bookmark of the newest confirmed entry that is not later than this, microseconds since 1970.

        Raises `ParameterError` if all that is kept is later or nobody can tell, `Unreachable` if the store is away.
        """
        await self.flush(self._source.newest())
        found = await self._reading.work(
            partial(timeline.find, await self._archive(), time_us, self._clock_us())
        )
        return str(found.bookmark)

    async def span(self) -> TimeSpan:
        """How far back the database can be read."""
        await self.flush(self._source.newest())
        found = await self._reading.work(partial(timeline.span, await self._archive()))
        oldest, newest = found.oldest, found.newest
        return TimeSpan(str(oldest.bookmark), oldest.time_us, str(newest.bookmark), newest.time_us)

    async def read(self, query: Query, goal: Bookmark) -> Execution:
        """What the query finds in the database as it was at `goal`, which is confirmed.

        Raises `BookmarkError` if that is not kept any more, and `NotAllowed` for what would write.
        """
        deadline = boottime() + query.seconds
        path = await self.file(goal)
        ran = await self._long.work(lambda: execute(path, query, deadline - boottime(), self._config))
        if ran.forward:
            raise NotAllowed(
                "writing to a past state of the database",
                "Write to the current database, without `at()` or `--at`, or fork the database at that point and write "
                "to the fork.",
            )
        return ran

    async def file(self, goal: Bookmark) -> Path:
        """A file that holds the database as it was at `goal`, which is confirmed; it may go when others are asked for.

        Raises `BookmarkError` if that is not kept any more, `StorageFull`, and what the store raises.
        """
        await self.flush(goal)
        return await self._reading.work(partial(self._past.file, await self._archive(), goal))

    async def fork(self, fork_id: str, goal: Bookmark) -> int:
        """See `PrimaryPast.fork`; the time in the entry `goal`, which is confirmed, microseconds.

        The same call again is answered the same.
        """
        await self.flush(goal)
        archive = await self._archive()
        manifest = await self._reading.work(partial(fork, archive, fork_id, goal, boottime))
        return manifest.state.time_us

    async def verify(self, snapshot: Snapshot, goal: Bookmark) -> Verified | Corrupt:
        """Compares the live database at `goal`, which is confirmed, with what cold storage alone gives.

        The snapshot is copied, and closed, before anything waits for cold storage: that may take long.
        """
        folder = self._folder()
        try:
            live = await threads.run(copied, snapshot, folder)
            await self.flush(goal)
            return await self._long.work(partial(verify, await self._archive(), goal, live))
        finally:
            await _remove(folder)

    async def foreign_entry(self) -> Bookmark | None:
        """Return the archive's newest entry if it belongs to another history, as after cloning a disk."""
        uploader, archive = await self._opened(), await self._archive()
        await uploader.may_change(await self._reading.work(archive.held))
        return uploader.foreign

    async def restart_from(self, take: Callable[[], Awaitable[Taken]]) -> None:
        """Continue the archive from a snapshot of the live database. Nothing is deleted.

        Readers follow the history that reaches the highest epoch, so this primary's must be above any foreign entry.
        """
        uploader, folder = await self._opened(), self._folder()
        try:
            taken = await take()
            await threads.run(_clone, taken.snapshot, folder / "live")
            write = partial(self._write_snapshot, folder / "live", taken.bookmark, self._source.epochs())
            await self._reading.work(write)
        finally:
            await _remove(folder)
        uploader.resume()

    async def _archive(self) -> Archive:
        """One of its own: an archive is for one thread at a time."""
        await self._opened()
        return await self._reading.work(self._open)

    async def _opened(self) -> Uploader:
        try:
            async with asyncio.timeout(limits.COLD_FLUSH_SECONDS):
                await self._ready.wait()
        except TimeoutError:
            raise Unreachable(f"cold storage {self._address}", self._problem) from None
        assert self._uploader is not None, "it is ready"
        return self._uploader

    # The work

    async def run(self, take: Callable[[], Awaitable[Taken]]) -> None:
        """Uploads, takes snapshots and sweeps, for ever; ends by being cancelled. take: what the database is now."""
        try:
            await threads.run(self._clean)
            archive = await self._persist(partial(self._uploading.work, self._open))
            self._uploader = Uploader(archive, self._source, self._uploading, self._held)
            self._problem = ""
            self._ready.set()
            async with asyncio.TaskGroup() as group:
                group.create_task(self._uploader.run())
                group.create_task(self._count(self._uploader))
                group.create_task(self._keep(self._uploader))
                group.create_task(self._trim(self._uploader))
                group.create_task(self._bridge(self._uploader, take))
        finally:
            for ground in (self._uploading, self._keeping, self._reading, self._long):
                ground.close()

    async def _persist(self, job: Callable[[], Awaitable[T]]) -> T:
        """What `job` returns, however often that has to be tried."""
        backoff = Backoff(limits.COLD_RETRY_SECONDS, limits.COLD_LONGEST_RETRY_SECONDS)
        for tries in count():
            try:
                return await job()
            except Error as error:
                self._problem = as_problem(error)
            await asyncio.sleep(backoff.delay(tries, machine.here.random()))
        raise AssertionError("it counts for ever")

    def _clean(self) -> None:
        """What a process left half done that was killed: databases to be compared, or to be made snapshots of."""
        for left in self._directory.glob(f"{_SCRATCH}*"):
            if not left.name.startswith(self._scratch):  # this process may be comparing already
                shutil.rmtree(left, ignore_errors=True)

    def _folder(self) -> Path:
        """A name for a folder that its user makes, and removes."""
        return self._directory / f"{self._scratch}{token_hex(8)}"

    def _open(self) -> Archive:
        return open_archive(self._address, self._system_id, self._database_id)

    def _held(self, held: Bookmark) -> None:
        """Cold storage holds more."""
        self._advanced.set()
        if self._uploader is not None:
            self.refusal = self._uploader.core.refusal

    async def _count(self, uploader: Uploader) -> None:
        """Looks now and then how much more is confirmed: a write has nothing to do with it."""
        counted = 0
        while True:
            confirmed = self._source.confirmed_bytes()
            if confirmed > counted:
                uploader.confirmed(confirmed - counted)
                counted = confirmed
            self.refusal = uploader.core.refusal
            await asyncio.sleep(limits.COLD_COUNT_SECONDS)

    async def _trim(self, uploader: Uploader) -> None:
        """Copies that start now have a while to read what is held now before they need what follows."""
        while True:
            held = uploader.core.held
            await asyncio.sleep(limits.COLD_TRIM_SECONDS)
            if held is not None and uploader.core.covers(held):  # or damage was found since
                self._source.trim(held)

    async def _bridge(self, uploader: Uploader, take: Callable[[], Awaitable[Taken]]) -> None:
        """Where cold storage has lost what followers have not any more, it goes on from what the database is now."""
        backoff, tries = Backoff(limits.COLD_KEEP_SECONDS, limits.COLD_SWEEP_SECONDS), 0
        while True:
            await uploader.gap.wait()
            try:
                if await self.foreign_entry() is None:
                    await self.restart_from(take)
                tries, self._unreadable = 0, None
            except Error:  # the next attempt to upload fails as well, and says why
                await asyncio.sleep(backoff.delay(tries, self._reading.jitter()))
                tries += 1
            uploader.gap.clear()

    def _write_snapshot(self, path: Path, place: Bookmark, epochs: tuple[tuple[int, int], ...]) -> None:
        pages = path.stat().st_size // PAGE_SIZE
        state = State(self._database_id, place, self._clock_us(), pages, epochs=epochs)
        with FilePages(path, state) as source:
            write_snapshot(self._open().store, source, None, Run(self._reading.nonce(), self._reading.now))

    async def _keep(self, uploader: Uploader) -> None:
        while True:
            with contextlib.suppress(TimeoutError):  # what is kept grows old though nobody writes
                async with asyncio.timeout(limits.COLD_SWEEP_SECONDS):
                    await self._advanced.wait()
            self._advanced.clear()
            before, self._lost = self._lost, ""
            self._problem = await self._persist(partial(self._maintain, uploader))
            if self._lost:
                self._advanced.set()
                if self._lost == before:  # else the uploader may be about to put it right
                    uploader.gap.set()
            await asyncio.sleep(limits.COLD_KEEP_SECONDS)

    async def _maintain(self, uploader: Uploader) -> str:
        archive = await self._keeping.work(self._open)
        held = await self._keeping.work(archive.held)
        if not await uploader.may_change(held):
            self._advanced.set()  # check again soon; the uploader reports the problem
            return ""
        return await self._keeping.work(partial(self._look_after, archive, held))

    def _look_after(self, archive: Archive, held: Held | None) -> str:
        """Snapshot and sweep, if they are due; what is wrong with the archive, in words."""
        problems = self._snapshot_if_due(archive, held)
        if boottime() - self._swept_at < limits.COLD_SWEEP_SECONDS:
            return problems
        retention = Retention(archive, wall, self._retention_seconds, self._checked)
        swept = retention.sweep()
        self._swept_at, self._checked = boottime(), retention.checked
        # Of a manifest no other can be made.
        self._damaged = tuple(one for one in swept.damaged if not is_manifest(one))
        return problems or swept.problem

    def _snapshot_if_due(self, archive: Archive, held: Held | None) -> str:
        """A snapshot is made of what is held already, so the writer has no part in it."""
        if held is None:
            had = self._uploader is not None and self._uploader.core.held is not None
            self._lost = "the database's snapshots are missing from cold storage" if had else ""
            return self._lost
        if held.gap:
            self._lost = held.gap
            return "; ".join(held.problems)
        if self._damaged or held.wants_snapshot():
            if self._unreadable is not None and boottime() < self._restore_at:
                self._lost = self._unreadable.summary if isinstance(self._unreadable, Corrupt) else ""
                return as_problem(self._unreadable)
            folder = self._folder()
            try:
                with full_as_error(folder):
                    folder.mkdir()
                state = restore(archive, held.newest.bookmark, RealFiles(), folder / "database")
                with FilePages(folder / "database", state) as pages:
                    archive.snapshot(pages, Run(self._keeping.nonce(), self._keeping.now), self._damaged)
                self._damaged, self._unreadable = (), None
            except (Corrupt, StorageFull) as error:  # all was read, and written, for that: not soon again
                self._unreadable, self._restore_at = error, boottime() + limits.COLD_SWEEP_SECONDS
                raise
            finally:
                shutil.rmtree(folder, ignore_errors=True)
        return "; ".join(held.problems)


def _clone(snapshot: Snapshot, path: Path) -> None:
    with contextlib.closing(snapshot):
        with full_as_error(path.parent):
            path.parent.mkdir()
        snapshot.clone(path)


async def _remove(folder: Path) -> None:
    await threads.run(partial(shutil.rmtree, folder, ignore_errors=True))


class ConfirmedLog:
    """The confirmed part of a database's log, from which cold storage is filled, as its leader reads it from followers.

    Followers may hold more than is confirmed, and other things than it.
    """

    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    async def read(self, after: Bookmark, limit: int) -> list[bytes]:
        """Confirmed pieces behind the place `after`, about as many bytes as a follower reads at once; [] at the end.

        Raises `Corrupt` if `after` is not in the log any more, `Unreachable` if no follower that answers has them.
        """
        if not self.waiting_bytes(after):
            return []
        found = await self._relay.read(after, confirmed=True)
        if isinstance(found, m.Missing):
            raise Corrupt(
                "the database's log",
                f"entry {after}",
                f"the followers' logs start at {found.base} and lack this entry",
            )
        if not found.pieces:
            raise Unreachable(
                "cannot read the database's log",
                f"no follower that responds has the log entries after {after}",
            )
        return found.pieces

    def newest(self) -> Bookmark:
        """The newest confirmed entry."""
        confirmed = self._relay.core.confirmed
        assert confirmed is not None, "a leader has opened this"
        return confirmed

    def confirmed_bytes(self) -> int:
        """How many bytes of pieces this reign has confirmed."""
        leader = self._relay.core.leader
        assert leader is not None, "it has opened this"
        waiting = leader.window.run(leader.confirmation.ordinal, leader.window.end)
        return leader.window.added - sum(one.size for one in waiting)

    def trim(self, held: Bookmark) -> None:
        """Followers need no more what cold storage holds."""
        self._relay.trim(held)

    def epochs(self) -> tuple[tuple[int, int], ...]:
        """The table of epochs."""
        history = self._relay.core.history
        assert history is not None, "a leader has opened this"
        return history.epochs

    async def has(self, place: Bookmark) -> bool:
        """Whether this is a place of the log, as far as that can still be told."""
        history = self._relay.core.history
        assert history is not None, "a leader has opened this"
        if not history.contains(place):
            return False
        if history.remembers(place):
            return True
        # A clone counts the same epochs and sequences as its original. Only the digest tells them apart.
        found = await self._relay.read(place)
        return isinstance(found, m.Pieces) or not found.base.sequence <= place.sequence <= found.tail.sequence

    def waiting_bytes(self, after: Bookmark) -> int:
        """1 if anything behind `after` is confirmed, else 0: how much it is nobody has counted."""
        confirmed = self.newest()
        if after.digest == confirmed.digest:
            return 0
        return int(after.sequence <= confirmed.sequence)  # of the same one: `after` lies within that entry
