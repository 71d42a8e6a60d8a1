"""A campaign in which segments are merged, forked, backed up and expired under faults.

In the end, every retained bookmark must restore to the rows that a client saw at it, from cold storage and the backup.
"""

import asyncio
import contextvars
import sqlite3
import tempfile
from collections import Counter
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from random import Random

import msgspec
from tests.simulation.system.checker import checker
from tests.simulation.system.faults import OF_HOSTS, Faults
from tests.simulation.system.loop import running
from tests.simulation.system.run import Report
from tests.simulation.system.store import Bucket
from tests.simulation.system.workload import prepared

from raylite.actors.cold import copying, encryption, marker, retention
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.restore import restore
from raylite.actors.storage.files import RealFileSystem
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError, Error
from raylite.runtime.platform import machine

WRITE_SECONDS = 100.0
GRACE_SECONDS, RETENTION_SECONDS = 15.0, 15.0
READ = "SELECT count(*), total(n * rowid) FROM t"
LIMITS = {
    "UPLOAD_BACKLOG_RECOUNT_SECONDS": 0.1,
    "LOG_COMPACTION_DELAY_SECONDS": 1.0,  # otherwise the followers make up for a lost segment
    "UPLOADS_BEFORE_MERGE": 3,
    "MERGED_SEGMENT_ENTRIES": 24,
    "MIN_LOG_ENTRIES_BEFORE_SNAPSHOT": 15,
    "COLD_SNAPSHOT_CHECK_SECONDS": 3.0,
    "COLD_RETENTION_CHECK_SECONDS": 6.0,
}


async def merged_history(system):
    chance = Random(f"history {system.seed}")
    vars(limits).update(LIMITS)
    retention.UNREFERENCED_OBJECT_GRACE_SECONDS = GRACE_SECONDS
    retention._OLDEST_MANIFESTS_READ = 2
    expires = chance.random() < 0.5
    config = msgspec.structs.replace(
        system.settings.config, upload_seconds=0.0, placement=chance.choice(("shared", "dedicated"))
    )
    kept_seconds = RETENTION_SECONDS if expires else limits.COLD_RETENTION_SECONDS
    system.settings = msgspec.structs.replace(system.settings, config=config, retention_seconds=kept_seconds)
    faults = Faults(system, Random(f"faults {system.seed}"))
    # The bucket's clock is that of the calling node, so a step would age objects.
    kinds = [
        one
        for one in (*faults.kinds, *OF_HOSTS)
        if chance.random() < 0.3 and not (expires and "clock" in one)
    ]
    history = History(system, chance, faults.happened)
    driver = system.driver("historian", "enam")
    await asyncio.gather(
        driver.start(history.write(driver)), driver.start(history.back_up()), faults.run(kinds, 30)
    )
    faults.end()
    await driver.start(history.check(driver, kept_seconds))
    return Report(
        sorted(history.steps), sorted(faults.happened), history.writes, 0, 0, history.steps["restores"]
    )


class History:
    """`states` has the time before each write and the rows after it, by bookmark."""

    def __init__(self, system, chance, faults):
        self.system, self.chance, self.faults = system, chance, faults
        self.end = system.loop.now + WRITE_SECONDS
        self.backup = Bucket(system.loop, machine.wall_seconds)
        self.states, self.forks, self.steps, self.writes = {}, {}, Counter(), 0
        self._delete, system.bucket.delete = system.bucket.delete, self._interrupt_deletion

    def _interrupt_deletion(self, name):
        """Now and then kill a merger, or stop it until another primary has taken over."""
        loop, process = self.system.loop, running.get()
        if "/log/" in name:
            self.steps["deletes segments"] += 1
            if loop.now < self.end and self.chance.random() < 0.03:
                kind = self.chance.choice(("merger killed", "merger stopped", "deletion delayed"))
                self.faults[kind] += 1
                outside = {"context": contextvars.Context()}
                if kind == "merger killed":
                    loop.call_later(0, self.system.kill, "primary:shop", **outside)
                elif kind == "merger stopped":
                    loop.call_later(0, process.pause, **outside)
                    loop.call_later(6, process.resume, **outside)
                else:
                    loop.park(8)
        self._delete(name)

    async def write(self, driver):
        database = await prepared(driver, "shop")
        for number in count(1):
            if self.system.loop.now >= self.end:
                return
            with suppress(Error):
                began, session = self.system.loop.now, database.with_session("first-primary")
                insert = session.prepare("INSERT INTO t VALUES (?)").bind(number)
                results = await session.batch([insert, session.prepare(READ)], timeout=10.0)
                self.states[session.bookmark] = began, results[1].rows
                self.writes += 1
                if self.chance.random() < 0.02:
                    bookmark = self.chance.choice([*self.states][-20:])
                    fork = await database.fork(f"fork-{number}", bookmark)
                    self.forks[fork._executor.database_id] = bookmark
            await asyncio.sleep(self.chance.uniform(0, 0.5))

    async def back_up(self):
        while self.system.loop.now < self.end:
            await asyncio.sleep(self.chance.uniform(0, 20))
            with suppress(Error):
                await self._copy()

    async def _copy(self):
        await asyncio.to_thread(
            copying.copy_store, self.system.bucket, self.backup, lambda *_: None, copying.select_new
        )

    async def check(self, driver, kept_seconds):
        async with asyncio.timeout(120):
            while True:
                with suppress(Error):
                    await (database := await prepared(driver, "shop")).span()
                    break
                await asyncio.sleep(1)
        await self._copy()
        self.system.bucket.seconds = self.backup.seconds = 0.0
        await asyncio.to_thread(self._restore_all, database._executor.database_id, kept_seconds)

    def _restore_all(self, database_id, kept_seconds):
        memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
        with checker("history", (AssertionError, Error)), tempfile.TemporaryDirectory(dir=memory) as folder:
            for raw in (self.system.bucket, self.backup):
                store = encryption.unlock(raw, marker.read_store_owner(raw))
                for bookmark, (seen_at, rows) in self.states.items():
                    try:
                        assert _rows(store, database_id, Bookmark.parse(bookmark), folder) == rows
                        self.steps["restores"] += 1
                    except BookmarkError:
                        assert self.system.loop.now - seen_at > kept_seconds, f"{bookmark} is lost"
                        self.steps["expires"] += 1
                for fork_id, bookmark in self.forks.items():
                    goal = Archive(store, fork_id).read_state().newest_restore_point.bookmark
                    assert _rows(store, fork_id, goal, folder) == self.states[bookmark][1]
                    self.steps["forks"] += 1
                    if raw is self.system.bucket:
                        _check_inherited_objects(Archive(store, fork_id), store)


def _check_inherited_objects(fork, store):
    """A fork soon has a snapshot of its own. Its first manifest must stay usable until it expires."""
    for name, _ in fork.list_snapshots()[:1]:
        try:
            retention.verify_snapshot_objects(fork, retention.read_manifest(store, name))
        except Error:
            if name in dict(fork.list_snapshots()):
                raise


def _rows(store, database_id, goal, folder):
    restore(Archive(store, database_id), goal, RealFileSystem(), path := Path(folder, "restored"))
    with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as connection:
        return connection.execute(READ).fetchall()
