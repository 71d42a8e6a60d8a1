"""The registry's tables, in a database of their own."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.catalogue_database import CatalogueDatabase

from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.errors import DatabaseExists, DatabaseNotFound, StorageFull
from raylite.protocol.quorum import Member, Members

MEMBERS = Members((Member("follower:0", "i0"),))
SHOP = DatabaseEntry("id1", "shop", None, "enam", ("enam", "weur"), "auto", 7)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[CatalogueDatabase]:
    made = CatalogueDatabase(tmp_path / "catalogue")
    asyncio.run(made.catalogue.migrate())
    yield made
    made.engine.close()


def test_a_catalogue_that_is_there_opens_without_writing(database: CatalogueDatabase) -> None:
    database.refusal = StorageFull("followers", "no room")
    asyncio.run(database.catalogue.migrate())
    assert asyncio.run(database.catalogue.list_databases()) == []
    with pytest.raises(StorageFull):
        asyncio.run(database.catalogue.insert(SHOP))


def test_a_name_is_taken_once_until_it_is_deleted(database: CatalogueDatabase) -> None:
    async def case() -> None:
        catalogue = database.catalogue
        await catalogue.insert(SHOP)
        with pytest.raises(DatabaseExists):
            await catalogue.insert(DatabaseEntry("id2", "shop", None, "enam", (), "auto", 8))
        await catalogue.update_database(SHOP, MEMBERS)
        entry = await catalogue.get_by_name("shop")
        assert (entry.members, await catalogue.list_databases()) == (MEMBERS, [entry])
        await catalogue.delete(entry, 99)
        with pytest.raises(DatabaseNotFound):
            await catalogue.get_by_name("shop")
        (deleted,) = await catalogue.tombstones_awaiting_follower_drop()
        assert (deleted.database_id, deleted.members, deleted.deleted_us) == ("id1", MEMBERS, 99)
        await catalogue.insert(DatabaseEntry("id2", "shop", None, "enam", (), "auto", 8))
        await catalogue.remove_tombstone("id1")
        assert await catalogue.tombstone_ids() == ["id1"], "followers may hold it"
        await catalogue.mark_dropped_by_followers("id1")
        assert await catalogue.tombstones_awaiting_follower_drop() == []
        await catalogue.remove_tombstone("id1")
        assert await catalogue.tombstone_ids() == []
        assert (await catalogue.get_by_name("shop")).database_id == "id2"

    asyncio.run(case())


def test_update_without_members_keeps_them(database: CatalogueDatabase) -> None:
    async def case() -> None:
        await database.catalogue.insert(SHOP)
        await database.catalogue.update_database(SHOP, MEMBERS)
        await database.catalogue.update_database(SHOP)
        assert (await database.catalogue.get_by_name("shop")).members == MEMBERS

    asyncio.run(case())


def test_a_database_that_was_never_joined_can_be_deleted(database: CatalogueDatabase) -> None:
    async def case() -> None:
        await database.catalogue.insert(SHOP)
        await database.catalogue.delete(SHOP, 1)
        assert [one.members for one in await database.catalogue.tombstones_awaiting_follower_drop()] == [None]

    asyncio.run(case())


def test_many_databases_are_read_in_parts(
    database: CatalogueDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CATALOGUE_ROWS_PER_QUERY", 3)

    async def case() -> None:
        catalogue, names = database.catalogue, [f"d{number}" for number in range(9)]
        for name in names:
            await catalogue.insert(DatabaseEntry(f"id-{name}", name, None, "enam", (), "auto", 7))
        for name in names[:4]:
            await catalogue.update_database(
                (await catalogue.get_by_name(name)).with_state(DatabaseState.ACTIVE)
            )
        assert [one.name for one in await catalogue.list_databases()] == names
        assert [one.name for one in await catalogue.list_page("", 100, awake=True)] == names[:4]
        assert await catalogue.database_ids() == [f"id-{name}" for name in names]
        assert await catalogue.filter_existing_database_ids(["id-d1", "id-d8", "another"]) == {
            "id-d1",
            "id-d8",
        }
        page = await catalogue.list_page("d1", 2, pattern="d[0-6]", offset=1)
        assert [one.name for one in page] == ["d3", "d4"]
        await catalogue.delete(page[1], 1)
        assert await catalogue.count_databases() == await catalogue.count_databases("d*") == len(names) - 1
        assert await catalogue.count_databases("d[2-9]", awake=True) == 2

    asyncio.run(case())
