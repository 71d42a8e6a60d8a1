"""Related databases are erased at once, or by two registries. The forks that remain must lose nothing."""

import asyncio
from contextlib import suppress
from functools import partial
from random import Random

import pytest
from tests.simulation.system import defects
from tests.simulation.system.checker import checker
from tests.simulation.system.chores import PATIENCE, admin_of
from tests.simulation.system.helpers import insert, rows, until, used
from tests.simulation.system.loop import running
from tests.simulation.system.mutation import Defect, mutation_test
from tests.simulation.system.workload import prepared

from raylite.actors.cold import erasure
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.manifest import read_manifest
from raylite.actors.cold.names import database_of_object
from raylite.actors.cold.retention import verify_snapshot_objects
from raylite.protocol import operations as ops
from raylite.protocol.config import Config
from raylite.protocol.errors import Corrupt
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.registry import LookUp

pytestmark = pytest.mark.slow

SHARED = Config(placement="shared", upload_seconds=30.0)
FAMILIES = 4
"""Each has four ids to erase, and the registry takes 16 steps at once."""


async def family(driver, name):
    """Create a parent, and a fork at each of the four writes in its last log segment. Return the five ids."""
    parent = await prepared(driver, name)
    await parent.span()
    session, bookmarks = parent.with_session(), []
    for number in range(4):
        await insert(session, number)
        bookmarks.append(session.bookmark)
    forks = [await parent.fork(f"{name}-{number}", one) for number, one in enumerate(bookmarks)]
    return [one._executor.database_id for one in (parent, *forks)]


async def name_of(driver, database_id):
    return (await driver.peers.registry.perform(LookUp(database_id))).name


async def erase(driver, database_id):
    return await retry(lambda: admin_of(driver).send(ops.EraseDatabase(database=database_id)), PATIENCE)


def check_survives(bucket, fork_id):
    """Check that cold storage has all that a fork inherits, and return the position at which that ends."""
    fork = Archive(bucket, fork_id)
    manifest = read_manifest(bucket, fork.list_snapshots()[0][0])
    with checker("the fork survives", Corrupt):
        verify_snapshot_objects(fork, manifest)
    return manifest.ancestor_log_ranges[-1].last_position


async def check(system, driver, parent_id, fork_id):
    """Check that the parent's log has all that its remaining fork inherits, and nothing later."""
    inherited = await asyncio.to_thread(check_survives, system.bucket, fork_id)
    kept = await asyncio.to_thread(Archive(system.bucket, parent_id).list_segments)
    assert kept[-1][0].last_position == inherited
    assert await rows(await driver.connect(await name_of(driver, fork_id))) == [0]


@pytest.mark.parametrize(
    "rounds", [5, pytest.param(60, marks=[pytest.mark.release, pytest.mark.timeout(900)])]
)
def test_concurrent_erasures_spare_a_fork_while_the_bucket_reorders(rounds):
    """The archives return before each round, as from a backup, and the registry then repeats all erasures at once."""

    async def use(system, driver):
        families = [await family(driver, f"shop{number}") for number in range(FAMILIES)]
        erased = [one for parent_id, _, *later in families for one in (parent_id, *later)]
        bucket, registry = system.bucket, system.service("registry")

        def objects():
            return {name: one for name, one in bucket.objects.items() if database_of_object(name) in erased}

        async def until_erased():
            with suppress(TimeoutError):  # an erasure cannot finish if a fork's segment is lost
                async with asyncio.timeout(60):
                    while await registry._catalogue.run_statement("SELECT 1 FROM erasure_steps LIMIT 1"):
                        await asyncio.sleep(0.2)
                    return True
            return False

        backup, chance = objects(), Random(f"reordering {system.seed}")
        await asyncio.gather(*(erase(driver, one) for one in erased))
        assert await until_erased()
        bucket.seconds, bucket.late_seconds = 0.002, 0.2  # simulated seconds cost real time
        for _ in range(rounds):
            for name in objects():
                del bucket.objects[name]
            bucket.objects.update(backup)
            bucket.reordering = chance
            await registry._eraser._repeat_in_cold_storage()
            is_erased = await until_erased()
            bucket.reordering = None
            for _, fork_id, *_ in families:
                await asyncio.to_thread(check_survives, bucket, fork_id)
            assert is_erased
        for parent_id, fork_id, *_ in families:
            await check(system, driver, parent_id, fork_id)

    used(use, config=SHARED)


def test_former_registry_beside_the_new_one_spares_a_fork():
    """The former one still sees the fork that the new one has erased. Their deletions then cross."""

    async def use(system, driver):
        parent_id, fork_id, *between, end_id = await family(driver, "shop")
        for one in between:
            await erase(driver, one)
        await asyncio.sleep(40)  # their repetitions end, and the system can fail over
        former, steps = system.actors["registry"].process, set()
        read_tails, trim, delete = erasure._read_inherited_tails, erasure._trim_log, system.bucket.delete

        def wait_for(step):
            while step not in steps:
                system.loop.park(0.01)

        def read_tails_and_stall(archive):
            tails = read_tails(archive)
            if running.get() is former:
                steps.add("the former one has read the forks")
                wait_for("the new one deletes")
            return tails

        def trim_and_tell(archive):
            try:
                trim(archive)
            finally:
                if running.get() is former:
                    steps.add("the former one has finished")

        def delete_late(name):
            if f"{parent_id}/log/" in name and running.get() is not former:
                steps.add("the new one deletes")
                wait_for("the former one has finished")
            delete(name)

        erasure._read_inherited_tails, erasure._trim_log = read_tails_and_stall, trim_and_tell
        system.bucket.delete = delete_late
        erasing = asyncio.ensure_future(erase(driver, parent_id))
        await until(lambda: steps)
        former.kill = lambda: None  # nobody can end a process on a node that is cut off
        system.network.mute.add(former.node)
        system.network.deaf.add(former.node)
        await asyncio.sleep(10)
        await erase(driver, end_id)
        await until(lambda: len(steps) == 3)
        system.network.heal()
        await erasing
        await asyncio.sleep(40)
        await check(system, driver, parent_id, fork_id)

    used(use, config=SHARED, regions=["enam"] * 5)


test_it_is_noticed_that = mutation_test(
    Defect(
        "two erasures each delete the segment that the other one keeps",
        defects.erases_an_archive_twice_at_once,
        partial(test_concurrent_erasures_spare_a_fork_while_the_bucket_reorders, 60),
        "the fork survives",
    ),
    Defect(
        "only a lock protects a fork from the erasure of a former registry",
        defects.deletes_segments_for_listed_ones,
        test_former_registry_beside_the_new_one_spares_a_fork,
        "the fork survives",
    ),
)
