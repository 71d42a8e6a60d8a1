"""A replica's copy of its database: its directory, the file that one thread writes, the engine that another reads by.

It is a cache: what it holds certainly is in a record beside it, and the rest comes again from the primary.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from raylite.actors.cold.boot import advance, advance_to, open_archive
from raylite.actors.core import replica as core
from raylite.actors.core.replica import Publish
from raylite.actors.features.extensions import READER_EXTENSIONS
from raylite.actors.platform import machine, threads
from raylite.actors.platform.machine import boottime, wall_us
from raylite.actors.replica.file import ReplicaFile
from raylite.actors.scheduler.job import wait_until
from raylite.actors.scheduler.read_pool import Counters, ReadPool, Sink
from raylite.actors.scheduler.workers import JobQueue, Workers
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.snapshot import Snapshot, Snapshots, checked
from raylite.actors.storage.directory import Directory
from raylite.actors.storage.generation import Generation
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Error, StorageFull, Unreachable
from raylite.policies.status import CopyCheck
from raylite.policies.system import Settings

INLINE_BYTES: Final = 64 << 10
"""The most page data that a replica in a host applies on the event loop. That costs less than a switch to a thread."""

CheckHistory = Callable[[Bookmark], Awaitable[Bookmark | None]]
"""Returns the entry to start from instead, if the primary's log lacks this one. A clone may have uploaded it."""


class ReplicaCopy:
    """Opened once, then written and read at the same time: one thread alone writes the WAL and the WAL-index.

    full: why its disk took no more, None once it does again; closing: nothing that comes now is applied. `reads`
    runs queries.
    """

    def __init__(
        self, database_id: str, database: str, settings: Settings, workers: Workers, sink: Sink
    ) -> None:
        self._workers, self._sink = workers, sink
        self.full: StorageFull | None = None
        self.closing = False
        self._database_id, self._database, self._settings = database_id, database, settings
        self._writer = JobQueue(workers)
        self._checks = JobQueue(workers)
        self._directory: Directory | None = None
        self._file: ReplicaFile | None = None
        self._applier: Applier | None = None
        self._snapshots = Snapshots()
        self._reads: ReadPool | None = None
        self._checkpoint_at = 0.0

    @property
    def is_open(self) -> bool:
        """Whether it can be read and written."""
        return self._reads is not None and self._file is not None

    @property
    def serves(self) -> bool:
        """Whether the copy is whole: after a crash it may hold parts of entries that are still to come.

        One that began empty has caught up with its primary once.
        """
        return self._reads is not None and self._file is not None and self._file.serves

    def must_show(self, committed: Bookmark) -> None:
        """The primary's newest confirmed entry, when it began to send."""
        if self._file is not None:
            self._file.must_show(committed)

    @property
    def wal_bytes(self) -> int:
        """Of its WAL, published or not."""
        return self._file.wal_bytes if self._file else 0

    @property
    def is_held_back(self) -> bool:
        """Whether very much was written since readers keep its WAL from being emptied; one entry may be as large."""
        return self._file is not None and self._file.held_back_bytes > limits.REPLICA_WAL_BYTES

    async def open(self, root: Path, check: CheckHistory) -> Bookmark:
        """Takes the directory and opens the copy in it, once the disk has room; returns what it certainly holds."""
        directory = self._directory = await Directory.acquire(root, self._settings.config.lease_seconds)
        file = self._file = await self._open(directory, check)
        self._applier = Applier(file)
        path, config = str(file.database), self._settings.config
        self._reads = ReadPool(
            self._database,
            path,
            config,
            self._workers,
            self,
            self._sink,
            on_primary=False,
            extensions=READER_EXTENSIONS,
        )
        return file.record.certain

    async def _open(self, directory: Directory, check: CheckHistory) -> ReplicaFile:
        while True:
            try:
                generation, has_advanced = await threads.join(
                    self._writer.run(partial(self._load, directory))
                )
                if has_advanced and (base := await check(generation.certain)):
                    generation = await threads.join(self._writer.run(partial(self._reload, directory, base)))
                is_empty = not generation.certain.sequence
                opening = self._writer.run(partial(ReplicaFile, generation, catches_up=is_empty))
                file = await threads.join(opening, discard=ReplicaFile.close)
            except StorageFull as error:
                self.full = error
                await asyncio.sleep(limits.FULL_RETRY_SECONDS)
            else:
                self.full = None
                return file

    def _load(self, directory: Directory) -> tuple[Generation, bool]:
        """The file that is there, with what cold storage holds beyond it; the stream brings the rest.

        Cold storage that is away, refuses or is damaged is a problem for the stream alone: it says so if followers have
        less, too. The second result says whether cold storage added anything.
        """
        generation = Generation.begin(directory, self._database_id)
        settings, before = self._settings, generation.certain
        if settings.cold:
            try:
                archive = open_archive(settings.cold, settings.system_id, self._database_id)
                generation = advance(archive, generation)
            except StorageFull:
                raise
            except Error:
                generation = Generation.begin(directory, self._database_id)
        return generation, generation.certain != before

    def _reload(self, directory: Directory, base: Bookmark) -> Generation:
        """Rebuild the file at the entry where the followers' logs begin. Leave it empty if cold storage fails."""
        settings, reason = self._settings, "cold storage holds a different history of this database"
        generation = Generation.anew(directory, self._database_id, reason)
        try:
            return advance_to(
                open_archive(settings.cold, settings.system_id, self._database_id), generation, base
            )
        except StorageFull:
            raise
        except Error:
            return Generation.anew(directory, self._database_id, reason)

    @property
    def spool(self) -> Path:
        """Where exports of this copy may be kept."""
        assert self._directory is not None, "it is claimed first"
        return self._directory.spool

    @property
    def directory(self) -> Path:
        """Of this copy."""
        assert self._directory is not None, "it is claimed first"
        return self._directory.path

    async def snapshot(self) -> tuple[Snapshot, Bookmark]:
        """What readers see now, on the thread that alone changes that: the bookmark is exactly the snapshot's."""
        file = self._file
        if file is None or self.closing:
            raise Unreachable(f"database {self._database!r}", "the replica is stopping")

        def taken() -> tuple[Snapshot, Bookmark]:
            snapshot = Snapshot(
                file.database,
                wal_bytes=lambda: file.held_back_bytes,
                most_wal_bytes=limits.REPLICA_WAL_BYTES // 2,
            )
            return self._snapshots.add(snapshot), file.mark

        return await threads.join(self._writer.run(taken), discard=lambda found: found[0].close())

    @property
    def reads(self) -> ReadPool:
        """The read connections of the open copy."""
        assert self._reads is not None, "an entry is shown only once the copy is open"
        return self._reads

    def position(self, _deadline: float) -> Bookmark:
        """See `read_pool.Source`. The mark rises before an entry becomes visible, so it covers a finished read."""
        assert self._file is not None, "the file is opened before the read pool"
        return self._file.mark

    def counters(self) -> Counters:
        """See `read_pool.Source`. A replica forwards the queries that use these values."""
        return 0, 0, 0

    def is_committing(self) -> bool:
        """See `read_pool.Source`."""
        return False

    def needs_wal_restart(self) -> bool:
        """See `read_pool.Source`. A replica's checkpoint waits for readers by itself."""
        return False

    def apply(self, changes: Sequence[Change]) -> asyncio.Future[None] | None:
        """Carries these changes out behind all earlier ones, and raises as `Applier.apply`.

        That is done when it returns None; while the thread has something to do, it is one more thing for that. They are
        never refused, for the core's log counts them already; the leader bounds what is on its way.
        """
        workers = self._workers
        may_run_inline = workers.resources.allows_inline or (workers.may_block_loop and _is_small(changes))
        if self._writer or not may_run_inline:
            return self._writer.run(partial(self._applying.apply, changes))
        began = boottime()
        self._applying.apply(changes)
        workers.blocked_loop(boottime() - began)
        return None

    async def take_back(self) -> Bookmark:
        """Forgets what readers do not see yet; returns what they see. Raises `Corrupt`."""
        return await self._writer.run(self._applying.take_back)

    def resume(self) -> None:
        """There may be room again: what is applied from now on follows what readers see."""
        self._applying.resume()
        self.full = None

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether the WAL has grown so large, and no checkpoint is under way or has just failed."""
        return self.wal_bytes >= limits.WAL_CHECKPOINT_BYTES and boottime() >= self._checkpoint_at

    async def checkpoint(self) -> None:
        """Without room for it the WAL grows on, and it is tried again in a while."""
        assert self._file is not None, "what was written is due"
        self._checkpoint_at, began = math.inf, boottime()
        try:
            await self._writer.run(self._file.checkpoint_if_due)
            self._checkpoint_at = 2 * boottime() - began  # it rests as long as it took
        except StorageFull:
            self._checkpoint_at = boottime() + limits.FULL_RETRY_SECONDS

    def lives(self) -> None:
        """To be said again within `limits.NEAR_SECONDS`, or other processes do not read this copy any more."""
        if self._file is not None and not self.closing:
            self._file.lives()

    def forget(self) -> None:
        """The next process that opens this directory begins with an empty copy."""
        if self._file is not None:  # otherwise the directory may belong to the next run already
            self._file.forget()

    async def check(self, actor: str, region: str) -> CopyCheck:
        """This copy, read whole; raises `Unreachable` before it is open."""
        file = self._file
        if file is None or self.closing:
            raise Unreachable(actor, "the replica has not opened its database file yet")

        def check() -> CopyCheck:
            with contextlib.closing(
                Engine.reader(str(file.database), self._settings.config, READER_EXTENSIONS)
            ) as engine:
                return checked(engine, actor, region, file.mark)

        return await self._checks.run(check)

    def stop_reads(self) -> None:
        """Reject queued and later reads, and interrupt running reads."""
        if self._reads is not None:
            self._reads.stop()

    async def close(self) -> None:
        """Closes the copy once the running jobs have ended, then gives the directory up."""
        self.closing = True
        if self._reads is not None:
            await self._reads.close()
        await wait_until(lambda: not self._checks)
        file, self._file = self._file, None
        if file is not None:
            await self._writer.run(self._snapshots.close)
            await self._writer.run(file.close)
        await self._workers.stop()
        if self._directory is not None:
            self._directory.release()

    @property
    def _applying(self) -> Applier:
        assert self._applier is not None, "the stream begins once the file is open"
        return self._applier


Change = core.WriteChunks | core.TruncateChunks | core.Publish


def _is_small(changes: Sequence[Change]) -> bool:
    writes = [one for one in changes if isinstance(one, core.WriteChunks)]
    return sum(one.size for write in writes for one in write.chunks) <= INLINE_BYTES


class Applier:
    """Carries out on one file what the replica's core decides. `apply` and `take_back` belong to the file's thread.

    Once something did not fit nothing that follows it is applied, until `resume`.
    """

    def __init__(self, file: ReplicaFile) -> None:
        self._file = file
        self._overflown = machine.here.event()

    def apply(self, changes: Sequence[Change]) -> None:
        """Carries these out in order; raises `StorageFull` at the first for which there is no room, or `Corrupt`."""
        if self._overflown.is_set():
            raise StorageFull(str(self._file.database), "an earlier log entry did not fit on the disk")
        try:
            for change in changes:
                self._apply(change)
        except StorageFull:
            self._overflown.set()
            raise

    def take_back(self) -> Bookmark:
        """Forgets what readers do not see yet; returns what they see. Raises `Corrupt`."""
        return self._file.take_back()

    def resume(self) -> None:
        """What comes from now on follows what readers see."""
        self._overflown.clear()

    def _apply(self, change: Change) -> None:
        match change:
            case core.WriteChunks():
                self._file.append(change.chunks, change.encoded)
            case core.TruncateChunks():
                self._file.cut(change.position)
            case core.Publish():
                self._file.publish(change.position)


class Shown:
    """What readers of a replica are certain to see, and waiting until they see enough.

    `position` is the newest such entry. lag_ms: its age when it was shown, if known. on_show: called after each entry.
    """

    def __init__(self, position: Bookmark) -> None:
        self.position = position
        self.lag_ms: float | None = None
        self.on_show: Callable[[], None] | None = None
        self._measured_at = 0.0
        self._progress: asyncio.Future[None] | None = None

    @property
    def recent_lag_ms(self) -> float | None:
        """As `lag_ms`, but 0 once no entry has arrived for one interval of the metrics."""
        is_idle = self.lag_ms is not None and boottime() - self._measured_at > limits.METRICS_SECONDS
        return 0.0 if is_idle else self.lag_ms

    def show(self, publish: Publish) -> None:
        """Readers see everything up to this entry."""
        if publish.position.sequence > self.position.sequence:
            self.position = publish.position
        if self._progress is not None:
            self._progress.set_result(None)
            self._progress = None
        if self.on_show is not None:
            self.on_show()
        if publish.committed_us:
            self.lag_ms = max(0, wall_us() - publish.committed_us) / 1000
            self._measured_at = boottime()

    async def reaches(self, bookmark: Bookmark, serves: Callable[[], bool]) -> bool:
        """Whether readers see the bookmark's entry, and the copy serves, within a while."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limits.BOOKMARK_WAIT_SECONDS):
                while not (self.covers(bookmark) and serves()):
                    self._progress = self._progress or asyncio.get_running_loop().create_future()
                    await asyncio.shield(self._progress)
                return True
        return False

    def covers(self, bookmark: Bookmark) -> bool:
        """Whether readers see the bookmark's entry now."""
        return (bookmark.epoch, bookmark.sequence) <= (self.position.epoch, self.position.sequence)
