"""A restricted database that moves, forks and is undeleted, and the check that none of its data leaves its regions."""

import asyncio
import contextlib
from functools import partial
from random import Random

from tests.simulation.system.system import REGIONS
from tests.simulation.system.workload import Ledger, Violation

from raylite.client.handles import open_database_handle
from raylite.policies.placement.location import LocationRequest
from raylite.protocol.errors import Error, OutcomeUnknown
from raylite.protocol.jurisdictions import find_jurisdiction, id_suffix_of
from raylite.protocol.operations import (
    DeleteDatabase,
    SetLocation,
    SetPlacement,
    SetReadReplication,
    UndeleteDatabase,
)
from raylite.runtime.ports.registry import GetLocation, GetOrCreateDatabase

MARKER = "kept-within-its-regions"
DURABILITIES = ("region", "multi-region")


async def retried(work):
    while True:
        with contextlib.suppress(Error):
            return await work()
        await asyncio.sleep(0.5)


async def created(driver, name, where, hint=""):
    entry = await retried(
        lambda: driver.peers.registry.perform(GetOrCreateDatabase(name, hint, "enam", "auto", where))
    )
    database = open_database_handle(driver._runtime, entry, driver.region)
    table = f"CREATE TABLE IF NOT EXISTS t (n INTEGER, marker AS ('{MARKER}' || n) STORED)"
    await retried(lambda: database.prepare(table).run(timeout=10.0))
    return database


def regions_with_marker(system):
    """Return the regions in which a journal or any other file holds the marker."""
    found, followers = set(), system.actors | system.stopped
    for name, disk in system.disks.items():
        if any(MARKER.encode() in inode.cache for inode in disk._names.values()):
            found.add((system.nodes.get(name) or followers[name].node).region)
    for node in system.nodes.values():
        # A path that is named after a restricted database counts even while it is empty.
        for path in (system.directory / node.name).glob("*/*"):
            if id_suffix_of(path.name.partition(".")[0]):
                found.add(node.region)
    return found


def check_stays_in(system, jurisdiction):
    allowed = find_jurisdiction(system.settings.config.jurisdictions, jurisdiction)
    if outside := regions_with_marker(system) - {*allowed.regions}:
        raise Violation(f"restricted data is stored in {outside}")
    for address, bucket in system.buckets.items():
        if address != allowed.cold and any(allowed.id_suffix in name for name in bucket.objects):
            raise Violation(f"restricted data is stored in {address}")


def check_no_file_has_marker(system, allowed):
    """Read every file outside the allowed regions."""
    for node in system.nodes.values():
        for path in () if node.region in allowed else (system.directory / node.name).rglob("*"):
            if path.is_file() and MARKER.encode() in path.read_bytes():
                raise Violation(f"restricted data is stored in {path}")


async def wander(driver, name, chance):
    """Ask for moves and changes of durability, without waiting for them."""
    for _ in range(2):
        await asyncio.sleep(chance.uniform(0.5, 6))
        with contextlib.suppress(Error):
            move = SetLocation(chance.choice(REGIONS), chance.choice(DURABILITIES), database=name)
            await driver.peers.registry.perform(move, seconds=10.0)


class Resident:
    def __init__(self, system):
        self._system, self._chance, self._ledger = (
            system,
            Random(f"resident {system.seed}"),
            Ledger("resident"),
        )
        self._jurisdiction = self._chance.choice(("east", "east", "eu"))

    async def run(self, driver):
        chance, ledger = self._chance, self._ledger
        perform = partial(driver.peers.registry.perform, seconds=10.0)
        self._driver = driver
        self._allowed = find_jurisdiction(
            self._system.settings.config.jurisdictions, self._jurisdiction
        ).regions
        where = LocationRequest(chance.choice(DURABILITIES), (), self._jurisdiction)
        self._database = database = await created(driver, ledger.name, where)
        for number in range(6):
            session = database.with_session()
            try:
                await session.prepare("INSERT INTO t VALUES (?)").bind(number).run(timeout=10.0)
                ledger.acknowledged.add(number)
            except Error as error:
                (ledger.unknown if isinstance(error, OutcomeUnknown) else ledger.refused).add(number)
            with contextlib.suppress(Error):
                await session.prepare("SELECT n FROM t").run(timeout=5.0)
                match chance.choice(("move", "move", "fork", "past", "replace", "replicate", "place")):
                    case "move":
                        where = chance.choice(REGIONS), chance.choice(DURABILITIES)
                        await perform(SetLocation(*where, database=ledger.name))
                    case "fork":
                        await database.fork(f"resident-{number}")
                        check_stays_in(self._system, self._jurisdiction)
                        await perform(DeleteDatabase(database=f"resident-{number}"))
                        await perform(UndeleteDatabase(database=f"resident-{number}"))
                    case "past":
                        await (
                            (await database.at(session.bookmark, anywhere=True))
                            .prepare("SELECT n FROM t")
                            .run()
                        )
                    case "replace":
                        pair = (site.follower for site in chance.sample(self._system.sites, 2))
                        await driver.peers.call(
                            f"primary:{ledger.name}", "replace_follower", *pair, seconds=10.0
                        )
                    case "replicate":
                        await perform(
                            SetReadReplication(chance.choice(("auto", *REGIONS)), database=ledger.name)
                        )
                    case _:
                        await perform(
                            SetPlacement(chance.choice(("dedicated", "shared")), database=ledger.name)
                        )
            check_stays_in(self._system, self._jurisdiction)
            await asyncio.sleep(chance.uniform(0, 3))

    async def finish(self, seconds):
        """Check that every move ends, that no write is lost, and that nothing is stored elsewhere."""
        status = None

        async def check():
            nonlocal status
            for name in ("shop", self._ledger.name):
                while (status := await self._driver.peers.registry.perform(GetLocation(name)))[0].moving_to:
                    await asyncio.sleep(1.0)
            rows = await self._database.prepare("SELECT n FROM t").raw()
            self._ledger.check([n for (n,) in rows], "the end", self._ledger.acknowledged)

        try:
            await asyncio.wait_for(self._driver.start(retried(check)), seconds)
        except TimeoutError:
            raise Violation(f"{seconds:g} s after the last fault: {status}") from None
        assert regions_with_marker(self._system), "the check finds the data where it belongs"
        check_stays_in(self._system, self._jurisdiction)
        check_no_file_has_marker(self._system, self._allowed)
