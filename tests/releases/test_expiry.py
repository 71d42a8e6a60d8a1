"""A database that hibernated under an earlier release is scrubbed without a client's help, and stays whole."""

import asyncio
import os
import time

import pytest
from tests.releases.stored import RELEASES, run, unpack

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.actors.registry.catalogue import expiry
from raylite.client.handles import open_database_handle
from raylite.runtime.ports.listing import list_every_database

pytestmark = [pytest.mark.slow, pytest.mark.release]

AGE_SECONDS = 10 * 86_400


@pytest.mark.parametrize("release", RELEASES)
def test_hibernating_databases_of_a_release_are_scrubbed(release, tmp_path, monkeypatch):
    list_due = expiry.ExpirySchedule.list_due  # a release may have stored the time of the next inspection
    monkeypatch.setattr(
        expiry.ExpirySchedule, "list_due", lambda self, now, *rest: list_due(self, now + AGE_SECONDS, *rest)
    )
    unpack(release, "stopped", tmp_path)
    for path in (tmp_path / "cold").rglob("*"):
        os.utime(path, (time.time() - AGE_SECONDS,) * 2)
    store = open_store(str(tmp_path / "cold"))

    def is_scrubbed(entry):
        state = Archive(store, entry.database_id).read_state()
        return state.manifest.scrubbed_sequence == state.manifest.snapshot_state.bookmark.sequence > 0

    async def case(world):
        call = world.surroundings.call
        entries = [one for one in await list_every_database(call) if one.is_hibernating]
        entries = [one for one in entries if Archive(store, one.database_id).read_state()]
        assert entries
        async with asyncio.timeout(30):
            while not all(map(is_scrubbed, entries)):
                await asyncio.sleep(0.1)
        for entry in entries:
            assert not (await open_database_handle(world.runtime, entry, entry.region).verify()).problems

    run(tmp_path, case)
