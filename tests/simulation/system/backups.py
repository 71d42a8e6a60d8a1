"""A campaign of 300 tenants: a backlog drains, backups are killed, and the destroyed system is restored.

The restore gets only the backup's bucket. Each tenant must then have the rows that it had acknowledged when the last
completed backup began, and none that it was sent after that backup ended.
"""

import asyncio
import math
import sqlite3
from collections import Counter, defaultdict
from contextlib import closing, suppress
from functools import partial
from itertools import count
from random import Random

from tests.simulation.system import backlog
from tests.simulation.system.checker import checker
from tests.simulation.system.faults import Faults
from tests.simulation.system.run import Report
from tests.simulation.system.sleep import sleep_often
from tests.simulation.system.store import Bucket
from tests.simulation.system.system import REGIONS
from tests.support.cold_world import ImagePages

from raylite.actors.backup import restoring, taking
from raylite.actors.backup.transfer import Transfer
from raylite.actors.cluster import recovery
from raylite.actors.cold import timeline
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.recovery import plan_recovery
from raylite.actors.cold.restore import read_log, restore
from raylite.actors.cold.retention import RetentionPass
from raylite.actors.startup.data_directory import DataDirectory
from raylite.actors.storage.files import RealFileSystem
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import Config
from raylite.protocol.errors import Corrupt, Error, NotAllowed, Unavailable
from raylite.protocol.operations import CreateDatabase, DeleteDatabase
from raylite.runtime.platform import machine
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.listing import list_every_database
from raylite.runtime.ports.registry import HibernateIfIdle, LookUp

TENANTS, BUSY_TENANTS = 300, 8
OPTIONS = {"config": Config(placement="shared"), "limits": backlog.LIMITS}
FAULTS = ["follower killed", "guest crashed", "host killed", "registry killed", "connections reset"]
SPECIAL = ("expired", "crossed", "truncated", "unreadable", "rotten")
"""The tenants whose objects the campaign changes. See `Campaign.change_cold_storage` and `Campaign.damage_backup`."""


async def backups(system, tenants=TENANTS, has_outage=True):
    campaign = Campaign(system, tenants)
    campaign.steps.update(sleep_often(system))
    await campaign.driver.start(campaign.operate(has_outage))
    system.end_program(campaign.driver)
    system.destroy()
    campaign.damage_backup()
    restored = await campaign.restore()
    driver = system.driver("auditor", "enam")
    await driver.start(campaign.check(driver, restored))
    writes = [done for rows in campaign.rows.values() for _, done in rows.values()]
    unknown = writes.count(math.inf)
    return Report(
        sorted(campaign.steps), sorted(campaign.faults.happened), len(writes) - unknown, 0, unknown, 0
    )


class Campaign:
    """rows: for each tenant and row, when it was sent and acknowledged. completed: when each backup began and ended."""

    def __init__(self, system, tenants):
        self.system, self.loop, self.chance = system, system.loop, Random(f"backups {system.seed}")
        self.driver = system.driver("client", "enam")
        self.faults = Faults(system, Random(f"faults {system.seed}"))
        self.names = [f"t{number}" for number in range(tenants)]
        self.backup = Bucket(self.loop, machine.wall_seconds, "simulated://backup")
        self.databases, self.rows, self.numbers, self.steps = {}, defaultdict(dict), count(), Counter()
        self.created, self.deleted, self.completed = {}, {}, []
        self.past = {}

    def id_of(self, name):
        return self.databases[name]._executor.database_id

    def archive(self, store, name):
        return Archive(store, self.id_of(name))

    # The tenants

    async def create(self, name):
        await self.driver.peers.registry.perform(
            CreateDatabase(name, self.chance.choice(REGIONS), "disabled"), seconds=60
        )
        self.databases[name] = await self.driver.connect(name)
        await self.databases[name].exec("CREATE TABLE t (n, x)")
        self.created[name] = self.loop.now

    async def write(self, name, size=10):
        number, sent, session = next(self.numbers), self.loop.now, self.databases[name].with_session()
        self.rows[name][number] = sent, math.inf
        await session.execute(f"INSERT INTO t VALUES ({number}, randomblob({size}))")
        self.rows[name][number] = sent, self.loop.now
        return session.bookmark

    async def hibernate(self, name):
        async with asyncio.timeout(120):
            while not (await self.driver.entry(name)).is_hibernating:
                with suppress(Error):
                    await self.driver.peers.registry.perform(HibernateIfIdle(self.id_of(name)))
                await asyncio.sleep(0.2)

    async def keep_writing(self, names):
        while True:
            with suppress(Error):
                await self.write(self.chance.choice(names))
            await asyncio.sleep(self.chance.uniform(0, 3))

    async def keep_forking(self):
        """Fork the template, and delete some of the forks."""
        for name in map("fork{}".format, count()):
            await asyncio.sleep(self.chance.uniform(0, 5))
            with suppress(Error):
                self.rows[name] = dict(self.rows["template"])
                self.databases[name] = await self.databases["template"].fork(name)
                self.created[name] = self.loop.now
                await self.write(name)
                if self.chance.random() < 0.5:
                    self.deleted[name] = self.loop.now
                    await self.driver.peers.registry.perform(
                        DeleteDatabase(database=name, database_id=self.id_of(name)), seconds=10.0
                    )

    # The operator

    async def operate(self, has_outage):
        everyone = [*self.names, *SPECIAL, "template"]
        await in_batches(self.create, everyone)
        if has_outage:
            await asyncio.sleep(5)  # the first uploads
            await backlog.outage(self.system, self.driver, self.names, self.write, self.chance)
        await in_batches(self.write, [one for one in everyone if not self.rows[one]])
        for name in SPECIAL:
            self.past[name] = await self.write(name), machine.wall_us()
            await self.write(name)
        await in_batches(self.hibernate, self.chance.sample(self.names, len(self.names) * 2 // 3))
        groups = [[one] for one in self.names[:BUSY_TENANTS]] + [self.names]
        for work in (*map(self.keep_writing, groups), self.keep_forking()):
            self.driver.start(work)
        if self.chance.random() < 0.3:
            await self.back_up(kill_after=self.chance.randrange(3 * len(self.names)))
        await self.back_up()
        await self.change_cold_storage()
        limits.COLD_FLUSH_TIMEOUT_SECONDS = 5.0  # each later backup waits this long for the damaged tenants
        faults = self.driver.start(self.faults.run(FAULTS, self.chance.randrange(3)))
        await self.back_up(may_fail={"truncated", "unreadable"})
        await faults
        for _ in range(2):
            await asyncio.sleep(self.chance.uniform(4, 8))
            await self.back_up(kill_after=self.chance.randrange(4, 30), may_fail={"truncated", "unreadable"})

    async def change_cold_storage(self):
        """Give each special tenant new writes, and then its fate while it hibernates."""
        bucket = self.system.bucket

        async def advance(name):
            bookmarks = [await self.write(name) for _ in range(3)]
            await self.hibernate(name)
            return [*map(Bookmark.parse, bookmarks)]

        bookmarks = dict(zip(SPECIAL, await asyncio.gather(*map(advance, SPECIAL)), strict=True))
        self.past["crossed"] = str(bookmarks["crossed"][0]), 0
        await asyncio.to_thread(self._expire, "expired")
        await asyncio.to_thread(self._cross_a_snapshot, "crossed", *bookmarks["crossed"][1:])
        del bucket.objects[self._last_segment(bucket, "truncated")]
        self.unreadable = self._last_segment(bucket, "unreadable")
        read = bucket.read

        def read_or_fail(name, *arguments):
            if name == self.unreadable:
                raise NotAllowed("reading one object", "Its permissions are wrong.")
            return read(name, *arguments)

        bucket.read = read_or_fail

    def _last_segment(self, bucket, name):
        return bucket.objects.names(f"databases/{self.id_of(name)}/log/", "")[-1]

    def _take_snapshot(self, archive, bookmark):
        state = restore(archive, bookmark, RealFileSystem(), path := self.system.directory / "snapshot")
        archive.upload_snapshot(ImagePages(state, path.read_bytes()))

    def _expire(self, name):
        """Let the retention pass between two backups."""
        archive = self.archive(self.system.bucket, name)
        self._take_snapshot(archive, archive.read_state().newest_restore_point.bookmark)
        later = machine.wall_seconds() + 2 * limits.COLD_RETENTION_SECONDS
        assert RetentionPass(archive, float).delete_history_expired_at(later).deleted_segment_count

    def _cross_a_snapshot(self, name, middle, last):
        """Leave the log as overlapping uploads do: one segment crosses the snapshot, and another starts at it."""
        archive = self.archive(self.system.bucket, name)
        state = archive.read_state()
        start, end = state.segment_chain.start_position, state.segment_chain.end_position
        for after, until in ((start, last), (middle, end)):
            log = read_log(archive, archive.find_segment_chain(after, until).ranges)
            archive.upload_segment(after, [chunk for _, chunks in log for chunk in chunks])
        for segment, one in state.listed_segments:
            if (segment.after_position, segment.last_position) not in ((start, last), (middle, end)):
                archive.store.delete(one.name)
        self._take_snapshot(archive, middle)

    def damage_backup(self):
        """Lose a tenant's last objects, which leaves no gap."""
        last_write = f"databases/{self.id_of('rotten')}/log/{self.past['rotten'][0]}"
        for name in self.backup.objects.names(last_write.rpartition("/")[0], last_write):
            del self.backup.objects[name]

    async def command(self, work, target, kill_after):
        """Run a command in a process of its own. Return None if it was killed at a write of an archive's object."""
        driver = self.system.driver(f"command-{next(self.numbers)}", "enam")
        writes = count()

        def put(name, data):
            if name.startswith("databases/") and next(writes) == kill_after:
                self.loop.call_later(self.chance.uniform(0, target.seconds), self.system.end_program, driver)
            return Bucket.put(target, name, data)

        target.put = put
        task = driver.start(asyncio.to_thread(work, driver))
        await asyncio.wait({task, driver.process.died}, return_when=asyncio.FIRST_COMPLETED)
        del target.put
        return task.result() if task.done() else None

    async def back_up(self, kill_after=None, may_fail=frozenset()):
        def work(driver):
            def run(coroutine):
                task = self.loop.create_task(coroutine)
                while not task.done():
                    self.loop.park(0.1)
                return task.result()

            (folder := self.system.directory / driver.process.name).mkdir()
            transfer = Transfer(self.system.bucket, self.backup, ignore)
            return taking.take_backup(transfer, driver.peers.call, run, "", folder, print)

        began = self.loop.now
        with checker("others are backed up", (AssertionError, Error)):
            results = await self.command(work, self.backup, kill_after)
            if results is None:
                self.steps["backup killed" if self.completed else "first backup killed"] += 1
                return
            failed = {one.position.name: why for one in results.values() if (why := one.verification.problem)}
            assert failed.keys() <= may_fail, failed
        self.system.note(f"a backup took {self.loop.now - began:.0f} s, and failed for {failed}")
        self.steps.update(f"{name} fails" for name in failed)
        self.completed.append((began, self.loop.now, failed))

    async def restore(self):
        """Do what `raylite restore` does."""
        cold = Bucket(self.loop, machine.wall_seconds, address := "simulated://restored")
        self.system.buckets[address] = cold

        def copy(_):
            return restoring.restore_states(Transfer(self.backup, cold, ignore), self.system.directory, print)

        def take_over(_):
            (path := self.system.directory / "restored").mkdir()
            record = recovery.begin_recovery_from_cold_storage(DataDirectory(path), address, [])
            recovery.take_over_cold_storage(record, address)
            return record

        with checker("restore", (AssertionError, Error)):
            if self.chance.random() < 0.3:
                await self.command(copy, cold, self.chance.randrange(3 * len(self.names)))
                self.steps["restore killed"] += 1
            restored = await self.command(copy, cold, None)
            await self.system.recover(await self.command(take_over, cold, None), address)
            history = Transfer(self.backup, cold, ignore)
            assert (
                await self.command(lambda _: restoring.restore_history(history, restored.expired), cold, None)
                == {}
            )
        return restored

    async def check(self, driver, restored):
        began, _, failed = self.completed[-1]
        entries = await retry(partial(list_every_database, driver.peers.call), {Unavailable: 60})
        listed = [one.name for one in entries]

        ids = {one.name: one.database_id for one in entries}
        # Waking a tenant costs far more CPU time than reading the archive from which it would wake.
        asleep = {one for one in self.names[BUSY_TENANTS:] if self.chance.random() < 0.9}

        async def check_rows(name):
            start, end, _ = next(one for one in reversed(self.completed) if name not in one[2])
            if name in asleep:
                found = await asyncio.to_thread(self._read_archive, ids[name])
            else:
                await driver.peers.registry.perform(LookUp(name))
                found = {n for (n,) in (await (await driver.connect(name)).execute("SELECT n FROM t")).rows}
            rows = self.rows[name]
            assert not {n for n, (_, done) in rows.items() if done < start} - found, f"{name} has lost rows"
            assert all(rows[n][0] < end for n in found), f"{name} has rows of a killed backup"

        with checker("restore", (AssertionError, Error)):
            assert {one for one, at in self.created.items() if at < began} - {*self.deleted} <= {*listed}
            await in_batches(check_rows, [one for one in listed if one != "rotten"])
        with checker("damage is reported", (AssertionError, Error)):
            assert [*restored.damaged] == [self.id_of("rotten")]
            assert {*restored.outdated} == {*map(self.id_of, failed)}
            with suppress(Corrupt):
                await check_rows("rotten")
                raise AssertionError("the damaged database has opened")
        with checker("history", (AssertionError, Error)):
            past = await (await driver.connect("crossed")).at(self.past["crossed"][0])
            assert await past.prepare("SELECT count(*) FROM t").raw() == [[len(self.rows["crossed"]) - 2]]
            await asyncio.to_thread(self._check_time_before_gap)

    def _read_archive(self, database_id):
        archive, path = Archive(self.system.bucket, database_id), self.system.directory / database_id
        restore(archive, Bookmark.parse(plan_recovery(archive).bookmark), RealFileSystem(), path)
        with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as connection:
            return {n for (n,) in connection.execute("SELECT n FROM t")}

    def _check_time_before_gap(self):
        archive, (bookmark, time_us) = self.archive(self.backup, "expired"), self.past["expired"]
        last = archive.read_state().newest_restore_point
        assert (
            str(timeline.restore_point_across_gaps(archive, time_us, machine.wall_us(), last).bookmark)
            == bookmark
        )


async def in_batches(step, names):
    for first in range(0, len(names), 50):
        await asyncio.gather(*map(step, names[first : first + 50]))


def ignore(*_):
    pass
