"""A short retention, days that pass, and a secret that must expire."""

import asyncio
from contextlib import suppress

import msgspec
from tests.simulation.system.checker import checker
from tests.simulation.system.helpers import until, used
from tests.simulation.system.system import System
from tests.support.marker_search import holds

from raylite.actors.cold import names
from raylite.actors.registry.lifecycle import removal
from raylite.protocol.config import Config
from raylite.protocol.errors import Error
from raylite.protocol.operations import CreateDatabase
from raylite.runtime.ports.registry import HibernateIfIdle, WaitUntilReady

DAY = 86_400
RETENTION_DAYS = 4
BOUND_DAYS = RETENTION_DAYS + RETENTION_DAYS // 4 + 5
"""The bound of docs/guarantees.md."""
SECRET = "a-deleted-secret"
LIMITS = {
    "DRILL_SECONDS": 1e9,
    "COLD_SNAPSHOT_CHECK_SECONDS": 1.0,
    "COLD_MAINTENANCE_SECONDS": 1.0,
    "COLD_RETENTION_CHECK_SECONDS": 3.0,
}


class ShortRetention(System):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.settings = msgspec.structs.replace(self.settings, retention_seconds=RETENTION_DAYS * DAY)
        removal.UNREFERENCED_OBJECT_GRACE_SECONDS = 2.0  # the pause of its job


def aged(use, seed=1):
    async def use_when_ready(system, driver):
        await until(lambda: system.service("registry"))
        await driver.peers.registry.perform(WaitUntilReady())
        await use(system, driver)

    used(use_when_ready, seed=seed, kind=ShortRetention, limits=LIMITS, config=Config(placement="shared"))


async def pass_days(system, days, seconds=4.0):
    for _ in range(days):
        for node in system.nodes.values():
            node.wall_us += (DAY + 60) * 10**6
        await asyncio.sleep(seconds)


async def create(driver, name):
    await driver.peers.registry.perform(CreateDatabase(name, "enam", "disabled"), seconds=60)
    database = await driver.connect(name)
    await database.exec("CREATE TABLE t (v); CREATE INDEX by_value ON t (v); INSERT INTO t VALUES ('kept')")
    return database


async def add_secret(database, secret=SECRET):
    """Return the bookmark of a state with the secret, which fills a cell, overflow pages and a stored result."""
    await database.execute(
        "INSERT INTO t VALUES (?1), (?1 || printf('%.9000c', 'x') || ?1) RETURNING v", [secret]
    )
    return (await database.span()).newest


async def delete_secret(database):
    await database.execute("DELETE FROM t WHERE v LIKE '%secret%' RETURNING v")
    await database.span()


async def values(database):
    return [row[0] for row in (await database.execute("SELECT v FROM t ORDER BY v")).rows]


async def hibernate(driver, name):
    async with asyncio.timeout(120):
        while not (entry := await driver.entry(name)).is_hibernating:
            with suppress(Error):
                await driver.peers.registry.perform(HibernateIfIdle(entry.database_id))
            await asyncio.sleep(0.2)


def allow_hibernation(system):
    """Let `hibernate` work. A database that is woken by a client stays awake."""
    hibernator = system.service("registry")._hibernator
    hibernator.hibernate_if_idle = lambda entry: hibernator.hibernate(entry, 0.1, compacts=True)


def objects_with(bucket, text):
    return [name for name, (content, _) in bucket.objects.items() if holds(content, text)]


def check_gone(bucket, text=SECRET):
    with checker("expiry"):
        assert objects_with(bucket, text) == []


def epoch_of(system, database):
    """Return the newest epoch in cold storage. Each wake adds one."""
    objects = system.bucket.objects.names(names.archive_folder(database._executor.database_id), "")
    return max(
        int(name.split("/")[3][:8], 16) for name in objects if name.split("/")[2] in ("log", "snapshots")
    )
