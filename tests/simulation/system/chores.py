"""Tenants are renamed, forked, deleted, undeleted and erased under faults, while their history expires.

Names come from a small pool, so they are reused and contended. Between two rounds of faults, days pass.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from random import Random

import msgspec
from tests.simulation.system.checker import checker
from tests.simulation.system.faults import OF_HOSTS, Faults
from tests.simulation.system.run import Report, _check_quiet
from tests.simulation.system.sleep import sleep_often
from tests.simulation.system.system import REGIONS, System
from tests.support.marker_search import files_with, holds

from raylite.actors.registry.erasure.store import COLD_STORAGE
from raylite.actors.registry.lifecycle import removal
from raylite.client.admin.by_registry import RegistryAdmin
from raylite.client.handles import open_database_handle
from raylite.protocol import operations as ops
from raylite.protocol.config import Config
from raylite.protocol.errors import DatabaseNotFound, Error, NotAllowed, OutcomeUnknown, Unavailable
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.registry import LookUp

DAY_US = 86_460 * 10**6
RETENTION_DAYS = 4
BOUND_DAYS = RETENTION_DAYS + RETENTION_DAYS // 4 + 5
"""The bound of docs/guarantees.md."""
NAMES = [f"name-{number}" for number in range(7)]
EXPIRING = "a-row-that-was-deleted"
PATIENCE = dict.fromkeys((Unavailable, OutcomeUnknown), 300.0)
UNFAIR = ("clock stepped", "journal damaged", "disk lost")
"""The campaign moves the clocks itself. Its rounds together would lose more than two disks."""


class ShortRetention(System):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.settings = msgspec.structs.replace(
            self.settings, retention_seconds=RETENTION_DAYS * 86_400, hibernate_seconds=3.0
        )
        removal.UNREFERENCED_OBJECT_GRACE_SECONDS = 2.0  # the pause of its job


def options(seed):
    return {
        "kind": ShortRetention,
        "config": Config(placement="auto" if seed % 3 == 0 else "shared"),
        "limits": {
            "DRILL_SECONDS": 1e9,
            "COLD_SNAPSHOT_CHECK_SECONDS": 1.0,
            "COLD_MAINTENANCE_SECONDS": 1.0,
            "COLD_RETENTION_CHECK_SECONDS": 3.0,
        },
    }


async def chores(system, rounds=3, has_faults=True):
    campaign = Campaign(system)
    campaign.steps.update(sleep_often(system))
    await campaign.driver.start(campaign.run(rounds, has_faults))
    _check_quiet(system, campaign.faults.happened)
    sent = sum(len(one.sent) for one in campaign.tenants)
    acknowledged = sum(len(one.acknowledged) for one in campaign.tenants)
    return Report(
        sorted(campaign.steps), sorted(campaign.faults.happened), acknowledged, 0, sent - acknowledged, 0
    )


@dataclass(eq=False)
class Tenant:
    """marker: the text of its rows since its last fork. states: each bookmark's day, and least and most rows."""

    database_id: str
    marker: str
    sent: set = field(default_factory=set)
    acknowledged: set = field(default_factory=set)
    states: dict = field(default_factory=dict)
    handles: list = field(default_factory=list)
    is_erased: bool = False


def places_with(system, marker):
    """Return the objects, the files and the followers' disks that hold a text."""
    found = [name for name, (content, _) in system.bucket.objects.items() if holds(content, marker)]
    found += map(str, files_with(marker, system.directory))
    for disk in system.disks.values():
        found += [str(path) for path, inode in disk._names.items() if marker.encode() in inode.cache]
    return found


def admin_of(driver):
    async def runtime():
        return driver._runtime

    return RegistryAdmin(runtime, driver.region)


class Campaign:
    def __init__(self, system):
        self.system, self.chance = system, Random(f"chores {system.seed}")
        self.driver = system.driver("operator", "enam")
        self.send = admin_of(self.driver).send
        self.faults = Faults(system, Random(f"faults {system.seed}"))
        self.tenants, self.steps, self.numbers, self.day = [], Counter(), count(), 0
        self.reported_forks, self.partly_reported = [], []

    @property
    def living(self):
        return [one for one in self.tenants if not one.is_erased]

    async def run(self, rounds, has_faults):
        for name in NAMES[:4]:
            await self.create(name)
        for tenant in self.tenants:
            await self.patiently(tenant, f"INSERT INTO t VALUES (-1, '{EXPIRING}')")
            await self.patiently(tenant, "DELETE FROM t WHERE n = -1")
        kinds = [one for one in (*self.faults.kinds, *OF_HOSTS) if one not in UNFAIR]
        kinds = [one for one in kinds if self.chance.random() < 0.45]
        for _ in range(rounds):
            work = [*map(self.live, self.living), self.faults.run(kinds, 6 * has_faults)]
            await asyncio.gather(*work)
            self.end_faults()
            await asyncio.sleep(25)  # the longest fault ends by itself
            await self.pass_days(self.chance.randint(1, 3))
            await self.check()
        await self.pass_days(BOUND_DAYS + 1)
        await self.check()
        with checker("expiry"):
            assert not [
                name for name, (data, _) in self.system.bucket.objects.items() if holds(data, EXPIRING)
            ]

    def end_faults(self):
        self.faults.end()
        for node in self.system.nodes.values():
            node.wall_us = self.day * DAY_US

    async def pass_days(self, days):
        for _ in range(days):
            self.day += 1
            for node in self.system.nodes.values():
                node.wall_us = self.day * DAY_US
            await asyncio.sleep(6)

    # The tenants

    async def find(self, key):
        """Return the entry of an id or a name, or None."""
        with suppress(DatabaseNotFound):
            return await retry(lambda: self.driver.peers.registry.perform(LookUp(key)), PATIENCE)

    async def open(self, tenant):
        entry = await self.find(tenant.database_id)
        if entry is None:
            raise DatabaseNotFound(tenant.database_id)
        handle = open_database_handle(self.driver._runtime, entry, self.chance.choice(REGIONS))
        tenant.handles = [*tenant.handles[-5:], handle]
        return handle

    async def patiently(self, tenant, sql):
        async def attempt():
            return await (await self.open(tenant)).execute(sql)

        return await retry(attempt, PATIENCE)

    def add(self, database_id):
        self.tenants.append(tenant := Tenant(database_id, f"marker-{next(self.numbers):05}"))
        return tenant

    async def create(self, name):
        tenant = self.add((await self.driver.entry(name)).database_id)
        await self.patiently(tenant, "CREATE TABLE IF NOT EXISTS t (n, marker)")

    async def write(self, tenant):
        """Write through a new handle, or through an old one, whose name may belong to another tenant by now."""
        with suppress(Error):
            is_old = tenant.handles and self.chance.random() < 0.3
            session = (
                self.chance.choice(tenant.handles) if is_old else await self.open(tenant)
            ).with_session()
            least, states = {*tenant.acknowledged}, tenant.states
            tenant.sent.add(number := next(self.numbers))
            await session.execute("INSERT INTO t VALUES (?, ?)", [number, tenant.marker], timeout=10.0)
            tenant.acknowledged.add(number)
            states[session.bookmark] = self.day, least | {number}, {*tenant.sent}

    async def live(self, tenant):
        for _ in range(4):
            await self.write(tenant)
            await asyncio.sleep(self.chance.choice((0.1, 0.5, 5.0)))
            chore = self.chance.choice([self.rename] * 4 + [self.fork, self.undelete, self.erase])
            await chore(tenant)
            if tenant.is_erased:
                return

    async def beside_writes(self, tenant, operation):
        """Send an operation while the tenant writes. Return its result, or None after an error."""
        writes = asyncio.gather(*(self.write_later(tenant) for _ in range(3)))
        try:
            entry = await self.find(tenant.database_id)
            with suppress(Error):
                bound = msgspec.structs.replace(operation, database=entry.name, database_id=entry.database_id)
                return await self.send(bound) or True
        finally:
            await writes

    async def write_later(self, tenant):
        await asyncio.sleep(self.chance.uniform(0, 0.3))
        await self.write(tenant)

    async def rename(self, tenant):
        name = self.chance.choice(NAMES)
        if await self.beside_writes(tenant, ops.RenameDatabase(name)):
            self.steps["renames"] += 1
            with checker("rename"):
                assert (await self.find(name)).database_id == tenant.database_id

    async def fork(self, parent):
        if len(self.living) >= 5:
            return
        name, least = f"fork-{next(self.numbers)}", {*parent.acknowledged}
        await self.beside_writes(parent, ops.Fork(name))
        most = {*parent.sent}
        parent.marker = f"marker-{next(self.numbers):05}"
        if entry := await self.find(name):
            fork = self.add(entry.database_id)
            fork.acknowledged, fork.sent = least, most
            self.steps["forks"] += 1

    async def undelete(self, tenant):
        if not await self.beside_writes(tenant, ops.DeleteDatabase()):
            await asyncio.sleep(120)  # until an unknown outcome is certain
        while not (entry := await self.find(tenant.database_id)):
            with suppress(Error):
                await self.send(
                    ops.UndeleteDatabase(f"back-{next(self.numbers)}", database=tenant.database_id)
                )
            await asyncio.sleep(1)
        if entry.database_id != tenant.database_id:
            tenant.database_id, tenant.states = entry.database_id, {}
            self.steps["undeletes"] += 1

    async def erase(self, tenant):
        if len(self.living) <= 2:
            return
        tenant.is_erased = True
        if self.chance.random() < 0.3:
            await self.beside_writes(tenant, ops.DeleteDatabase())
        writes = asyncio.gather(*(self.write_later(tenant) for _ in range(3)))
        report = await retry(lambda: self.send(ops.EraseDatabase(database=tenant.database_id)), PATIENCE)
        self.steps["erases at once" if report.is_complete else "erases later"] += 1
        self.reported_forks += report.forks
        if any(one.startswith(COLD_STORAGE) for one in report.problems):
            self.partly_reported.append(report.database_id)
        await writes

    async def erase_if_abandoned(self, fork):
        """Erase the copy that an interrupted fork or undelete left. A report has only its id."""
        if len(fork) < 32 or await self.find(fork):
            return
        for days in (0, 2):  # for a day, it may still be in creation
            await self.pass_days(days)
            with suppress(DatabaseNotFound, NotAllowed):
                await retry(lambda: self.send(ops.EraseDatabase(database=fork)), PATIENCE)
                self.steps["erases abandoned forks"] += 1
                return

    # The checks

    async def check(self):
        with checker("erasure", (AssertionError, TimeoutError)):
            async with asyncio.timeout(200):
                while (await retry(lambda: self.send(ops.ListDeletedDatabases()), PATIENCE)).databases:
                    await self.pass_days(1)  # the pin of an abandoned fork lasts a day
            async with asyncio.timeout(200):
                while self.partly_reported:  # only cold storage knows the abandoned copies
                    again = partial(self.send, ops.EraseDatabase(database=self.partly_reported.pop()))
                    self.reported_forks += (await retry(again, PATIENCE)).forks
                while self.reported_forks:
                    await self.erase_if_abandoned(self.reported_forks.pop())
            await asyncio.sleep(40)  # the repetitions
            for tenant in self.tenants:
                assert not (tenant.is_erased and (left := places_with(self.system, tenant.marker))), left
        for tenant in self.living:
            with checker("rows", (AssertionError, Error)):
                rows = [n for (n,) in (await self.patiently(tenant, "SELECT n FROM t")).rows]
                assert len(rows) == len({*rows})
                assert tenant.acknowledged <= {*rows} <= tenant.sent
            with checker("history", (AssertionError, Error)):
                await retry(lambda tenant=tenant: self.check_history(tenant), PATIENCE)

    async def check_history(self, tenant):
        database = await self.open(tenant)
        for bookmark, (day, least, most) in tenant.states.items():
            if day + RETENTION_DAYS > self.day:
                found = {n for (n,) in await (await database.at(bookmark)).prepare("SELECT n FROM t").raw()}
                assert least <= found <= most, bookmark
                self.steps["restores bookmarks"] += 1
        problems = (await database.verify()).problems
        if tenant.database_id in self.faults.damaged_databases:
            problems = [one for one in problems if "took over a damaged file" not in one]
        assert not problems, problems
