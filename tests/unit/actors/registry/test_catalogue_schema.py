"""Each catalogue migration is applied once and atomically."""

import asyncio

import msgspec
import pytest
from tests.support.catalogue_database import CatalogueDatabase

from raylite.actors.migrations.catalogue import MIGRATIONS, migrate
from raylite.actors.registry.catalogue.catalogue import DeletedDatabase, Tombstone
from raylite.protocol.database_limits import NO_LIMITS
from raylite.protocol.errors import ConstraintError, OutcomeUnknown, UnsupportedVersion
from raylite.protocol.quorum import Members

COUNTER = (*MIGRATIONS, ("CREATE TABLE counter (n NOT NULL)", "INSERT INTO counter VALUES (0)"))
INCREMENT = "UPDATE counter SET n = n + 1"


@pytest.fixture
def catalogue(tmp_path):
    database = CatalogueDatabase(tmp_path / "catalogue")
    asyncio.run(migrate(database.catalogue.run_statements, COUNTER))
    yield database.catalogue
    database.engine.close()


def state(catalogue):
    return asyncio.run(
        catalogue.run_statement("SELECT n, (SELECT max(number) FROM migrations) FROM counter")
    )[0]


@pytest.mark.parametrize("fate", ["lost", "committed", "committed late"])
def test_migration_with_unknown_outcome_is_applied_once(catalogue, fate):
    attempts = []

    async def run(*statements):
        if len(statements) > 1:
            attempts.append(statements)
            if (fate, len(attempts)) in (("committed", 1), ("committed late", 2)):
                await catalogue.run_statements(*attempts[0])
            if len(attempts) == 1:
                raise OutcomeUnknown("_registry", "no reply")
        return await catalogue.run_statements(*statements)

    asyncio.run(migrate(run, (*COUNTER, (INCREMENT,))))
    assert state(catalogue) == (1, len(COUNTER) + 1)


def test_migration_that_fails_halfway_changes_nothing(catalogue):
    with pytest.raises(ConstraintError):
        asyncio.run(migrate(catalogue.run_statements, (*COUNTER, (INCREMENT, "UPDATE counter SET n = NULL"))))
    assert state(catalogue) == (0, len(COUNTER))


def test_catalogue_of_a_later_release_is_refused(catalogue):
    with pytest.raises(UnsupportedVersion, match=f"version {len(COUNTER)}, .* 1 to {len(MIGRATIONS)}"):
        asyncio.run(catalogue.migrate())
    assert state(catalogue) == (0, len(COUNTER))


def test_marker_tables_become_states(tmp_path):
    database = CatalogueDatabase(tmp_path / "old")
    catalogue, members = database.catalogue, msgspec.msgpack.encode(Members(()))

    async def case():
        await migrate(catalogue.run_statements, MIGRATIONS[:3])
        for name in ("active", "creating", "hibernated", "recovering"):
            has_log = name in ("active", "hibernated")
            insert = "INSERT INTO databases VALUES (?1, ?1, ?2, 'enam', '', 'auto', 0)"
            await catalogue.run_statement(insert, name, members if has_log else None)
        await catalogue.run_statement("INSERT INTO asleep VALUES ('creating', 0), ('hibernated', 0)")
        await catalogue.run_statement("INSERT INTO deleted VALUES ('told', NULL, 1), ('untold', NULL, 2)")
        await catalogue.run_statement("INSERT INTO told VALUES ('told')")
        await catalogue.migrate()
        assert [one.state == one.name for one in await catalogue.list_databases()] == [True] * 4
        assert (await catalogue.count_databases(), await catalogue.count_databases(awake=True)) == (4, 2)
        assert [one.database_id for one in await catalogue.tombstones_awaiting_follower_drop()] == ["untold"]

    asyncio.run(case())
    database.engine.close()


def test_tombstone_without_a_placement_can_be_restored(tmp_path):
    database = CatalogueDatabase(tmp_path / "old")
    catalogue = database.catalogue

    async def case():
        await migrate(catalogue.run_statements, MIGRATIONS[:4])
        await catalogue.run_statement("INSERT INTO deleted VALUES ('id', NULL, 1, 0)")
        await catalogue.run_statement("INSERT INTO former VALUES ('id', 'shop', 'weur', 'disabled', '')")
        await catalogue.migrate()
        return await catalogue.find_last_deleted_database("shop")

    assert asyncio.run(case()) == DeletedDatabase(
        "shop", "weur", "disabled", "auto", "multi-region", "", NO_LIMITS, Tombstone("id", None, 1)
    )
    database.engine.close()
