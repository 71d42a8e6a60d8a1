"""A system keeps running while `raylite recover` gives its bucket to another cluster."""

import asyncio

import pytest
from tests.simulation.system.helpers import insert, rows, used
from tests.simulation.system.placement import ask, created, registry_status
from tests.simulation.system.system import REGISTRY_ID, SYSTEM

from raylite.actors.cold import marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.codec import encode_envelope
from raylite.actors.cold.recovery import plan_recovery, upload_epoch_start_entry
from raylite.actors.cold.succession import CHECK_SECONDS
from raylite.protocol.config import Config
from raylite.protocol.errors import NotAllowed, Unreachable
from raylite.protocol.operations import CreateDatabase
from raylite.protocol.versions import DATA_FORMAT_VERSION

pytestmark = pytest.mark.slow

OUTAGE = Unreachable("the bucket", "a simulated outage")
SUCCESSOR = marker.OwnerMarker("successor", REGISTRY_ID)


async def assert_refuses_writes(database):
    with pytest.raises(NotAllowed, match=r"has been replaced.*taken over"):
        await insert(database, -1)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("placement", ["shared", "dedicated"])
def test_cut_off_system_refuses_writes_once_it_reaches_the_bucket(placement):
    async def use(system, driver):
        database = await created(driver, "shop", placement=placement)
        marker.take_over_store(system.bucket, SUCCESSOR, SYSTEM)
        system.bucket.error = OUTAGE
        await asyncio.sleep(20)
        await insert(database, 1)
        system.bucket.error = None
        await asyncio.sleep(CHECK_SECONDS + 1)
        await assert_refuses_writes(database)
        with pytest.raises(NotAllowed, match="has been replaced"):
            await ask(driver, CreateDatabase("new"))
        assert "has been replaced" in " ".join((await registry_status(driver)).problems)

        system.bucket.error = OUTAGE
        system.kill("primary:shop")
        await asyncio.sleep(5)
        await assert_refuses_writes(database)
        assert await rows(database) == [1]

    used(use)


def test_only_a_marker_after_the_systems_own_stops_writes():
    async def use(system, driver):
        database, objects = await created(driver, "shop"), system.bucket.objects
        own = objects.pop(marker.FIRST_OWNER_MARKER_NAME)
        marker.claim_store(system.bucket, marker.OwnerMarker("stranger"))
        system.kill("primary:shop")
        await asyncio.sleep(2 * CHECK_SECONDS)
        await insert(database, 1)

        objects[marker.FIRST_OWNER_MARKER_NAME] = objects["successors/00000001"] = own
        await asyncio.sleep(2 * CHECK_SECONDS)
        await insert(database, 2)

        system.bucket.put("successors/00000002", encode_envelope(b"RLCY", SUCCESSOR, DATA_FORMAT_VERSION + 1))
        await asyncio.sleep(CHECK_SECONDS + 1)
        await assert_refuses_writes(database)

    used(use)


def test_replaced_system_uploads_nothing_to_an_archive_that_its_successor_has_continued():
    async def use(system, driver):
        database = await created(driver, "shop")
        await database.span()
        await insert(database, 1)
        archive = Archive(system.bucket, database._executor.database_id)
        marker.take_over_store(system.bucket, SUCCESSOR, SYSTEM)
        upload_epoch_start_entry(archive, await asyncio.to_thread(plan_recovery, archive))
        before = archive.list_segments()
        await asyncio.sleep(20)
        assert archive.list_segments() == before

    used(use, config=Config(upload_seconds=9))
