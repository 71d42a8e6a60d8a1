"""A database whose followers' disks are restored from snapshots."""

import asyncio
import shutil
import sqlite3
from contextlib import closing
from copy import deepcopy

from tests.simulation.system.helpers import core_of, insert, insert_many, used
from tests.simulation.system.workload import prepared

from raylite.client.system.resolution import resolve_log_conflicts
from raylite.protocol import limits
from raylite.protocol.replication import messages as m

PRIMARY = "primary:shop"


class Shop:
    """A database with the row 1, and control over the processes and disks of its followers."""

    async def create(self, system, driver):
        self.system, self.driver = system, driver
        self.db = await prepared(driver, "shop")
        await insert(self.db, 1)
        await self.db.span()
        await asyncio.sleep(1)
        self.id = core_of(system).database_id
        self.members = [one.follower for one in core_of(system).members.current]
        self.nodes = {site.follower: site.node for site in system.sites}
        return self

    def stop(self, followers):
        for one in followers:
            self.system.end(one)

    def start(self, followers):
        for one in followers:
            self.system.start_follower(self.nodes[one])

    def snapshot(self, followers):
        loop = self.system.loop
        return {one: deepcopy(self.system.disks[self.nodes[one]], {id(loop): loop}) for one in followers}

    def restart(self, disks, *, without=(), keep_copies=False):
        """Restart the whole system, with these disks in place of the current ones."""
        self.stop(self.nodes)
        for name in list(self.system.actors):
            self.system.kill(name)
        for one, disk in disks.items():
            disk.kill()
            self.system.disks[self.nodes[one]] = disk
        if not keep_copies:
            for folder in self.system.directory.glob("*/databases"):
                shutil.rmtree(folder)
        self.start(one for one in self.nodes if one not in without)

    async def restore_one_disk(self, *, evidence="", skipped_epochs=0):
        """Write rows 2 to 11 on three followers, restore one of them, and restart without the other two."""
        old = self.snapshot(self.members[:1])
        self.stop(self.members[3:])
        if skipped_epochs:
            for one in core_of(self.system).members.current[:3]:
                promise = m.EpochPromiseRequest(self.id, one.incarnation, 0, skipped_epochs, "")
                await self.system.told(self.driver.peers, one.follower, promise)
        await insert_many(self.db, range(2, 12))
        if evidence == "cold storage":
            await self.db.span()
        await asyncio.sleep(1)
        late = self.members[1:3]
        self.restart(old, without=late, keep_copies=evidence == "copy")
        return late

    async def problems(self, actor=PRIMARY):
        return "\n".join((await self.driver.peers.call(actor, "status")).problems)

    async def log_of(self, follower):
        """Return the follower's last entry, and the entry behind which its log begins."""
        held = await self.system.told(self.driver.peers, follower, m.LogStatusRequest(self.id))
        log = self.system.actors[follower].service._log_store._logs[self.id]
        return held.last_entry_position, log.base_position

    async def resolve(self, name="shop", *, take=False):
        return "\n".join(await resolve_log_conflicts(self.driver.peers.call, name, take_cold_storage=take))

    def saved_rows(self):
        (path,) = self.system.directory.glob("*/lost/*")
        with closing(sqlite3.connect(path)) as saved:
            return [n for (n,) in saved.execute("SELECT n FROM t ORDER BY n")]

    def objects(self):
        return {name for name in self.system.bucket.objects if name.startswith("databases/")}

    async def replica_rows(self):
        session = (await self.driver.connect("shop", "apac")).with_session()
        result = await session.prepare("SELECT n FROM t ORDER BY n").all()
        assert not result.meta.served_by_primary
        return [row["n"] for row in result.results]


def simulate(case, **changed_limits):
    async def use(system, driver):
        vars(limits).update({"FOLLOWER_GONE_SECONDS": 600.0, "DRILL_SECONDS": 1e9} | changed_limits)
        await case(await Shop().create(system, driver))

    used(use)
