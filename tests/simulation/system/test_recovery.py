"""Recovering a database that has lost its quorum."""

from __future__ import annotations

import asyncio
import contextlib
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest
from tests.simulation.system.helpers import (
    core_of,
    elsewhere,
    give_up,
    insert,
    insert_many,
    played,
    rows,
    until,
    uploaded,
    used,
)
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared

from raylite.actors.core.entry_writer import LogEntryWriter
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import (
    BookmarkError,
    Corrupt,
    Error,
    NotAllowed,
    Unreachable,
)
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, UndeleteDatabase
from raylite.protocol.rebuilt import RebuiltDatabase
from raylite.protocol.system import REGISTRY_ACTOR_NAME, primary_actor_name
from raylite.runtime.platform import machine
from raylite.runtime.ports.registry import LookUp, RecoverDatabase

pytestmark = pytest.mark.slow


def test_database_is_recovered_while_others_keep_running() -> None:
    """Recovery combines cold storage with the newer entries of the remaining followers."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")

        async def recover(*gone: str) -> RebuiltDatabase:
            found: RebuiltDatabase = await driver.peers.registry.perform(
                RecoverDatabase("shop", gone), seconds=60.0
            )
            return found

        async def use() -> None:
            database, other = await prepared(driver, "shop"), await prepared(driver, "stock")
            for number in range(30):
                await insert(database, number)
            await asyncio.sleep(5)
            system.bucket.error = Unreachable("the bucket", "it is away")
            session = database.with_session()
            await session.prepare("INSERT INTO t VALUES (30)").run()
            await insert(other, 1)
            followers = [one.follower for one in core_of(system).members.current]
            with pytest.raises(NotAllowed, match="5 of its followers hold it"):
                await recover()
            for one in followers[:2]:
                give_up(system, one, core_of(system).database_id)
            silent = system.actors[followers[3]].node.name
            system.power_off(silent)
            with pytest.raises(NotAllowed, match=f"--gone {followers[3]}"):
                await recover()
            with pytest.raises(Unreachable, match="it is away"):
                await recover(followers[3])
            system.bucket.error = None
            rebuilt = (await recover(followers[3])).rebuilt
            assert rebuilt.bookmark >= session.bookmark  # one more if the primary was changing members
            system.kill(REGISTRY_ACTOR_NAME)
            assert await rows(database) == list(range(31))
            assert len(await session.prepare("SELECT n FROM t").raw()) == 31
            await insert(database, 31)
            system.power_on(silent)
            await asyncio.sleep(60)
            assert {one.follower for one in core_of(system).members.current} == {
                one.follower for one in system.sites if one.node != silent
            }
            for region in ("enam", "weur", "apac"):
                near = (await driver.connect("shop", region)).with_session("first-primary")
                assert len(await near.prepare("SELECT n FROM t").raw()) == 32
            assert await rows(other) == [1]
            assert not (await database.verify()).problems

        await driver.start(use())

    played(scenario)


def test_writes_lost_in_recovery_are_never_visible() -> None:
    """The files of the primary and replicas hold more than cold storage and the remaining followers."""

    async def use(system: System, driver: Driver) -> None:
        limits.WAL_CHECKPOINT_BYTES = 8192
        database = await prepared(driver, "shop")
        for number in range(30):
            await insert(database, number)
        await database.verify()
        followers = [one.follower for one in core_of(system).members.current]
        system.power_off(system.actors[followers[4]].node.name)
        system.bucket.error = Unreachable("the bucket", "it is away")
        session = database.with_session()
        for number in range(30, 60):
            await session.prepare("INSERT INTO t VALUES (?)").bind(number).run()
        await asyncio.sleep(1)
        for one in followers[:3]:
            give_up(system, one, core_of(system).database_id)
        system.power_off(system.actors[followers[3]].node.name)
        system.bucket.error = None
        rebuilt: RebuiltDatabase = await driver.peers.registry.perform(
            RecoverDatabase("shop", followers[3:]), seconds=60.0
        )
        system.power_on(system.actors[followers[4]].node.name)
        assert rebuilt.rebuilt.bookmark < session.bookmark
        assert await rows(database) == list(range(30))
        with pytest.raises(BookmarkError, match="was lost"):
            await session.prepare("SELECT n FROM t").raw()
        await insert(database, 99)
        system.power_on(system.actors[followers[3]].node.name)
        await asyncio.sleep(60)
        for region in ("enam", "weur", "apac"):
            near = (await driver.connect("shop", region)).with_session("first-primary")
            assert len(await near.prepare("SELECT n FROM t").raw()) == 31
        assert not (await database.verify()).problems

    used(use)


def test_gap_in_cold_storage_is_reported() -> None:
    """Restore, undelete and recover must not silently drop the entries after a missing object."""

    async def use(system: System, driver: Driver) -> None:
        limits.UPLOADS_BEFORE_MERGE = 1000
        databases = {name: await prepared(driver, name) for name in ("shop", "deleted", "lost")}
        ids = {name: core_of(system, name).database_id for name in databases}
        for database in databases.values():
            await uploaded(database, range(5))
        call = partial(driver.peers.registry.perform, seconds=90.0)
        await call(DeleteDatabase(database="deleted"))
        await asyncio.sleep(2 * limits.LOG_COMPACTION_DELAY_SECONDS + 5)  # else followers have it, too
        await uploaded(databases["lost"], [5])
        missing: dict[str, Any] = {}
        for one in ids.values():
            middle = sorted(name for name in system.bucket.objects if f"{one}/log/" in name)[3]
            missing[middle] = system.bucket.objects.pop(middle)
        await asyncio.sleep(5)
        just_now = datetime.fromtimestamp(machine.wall_seconds() - 2, UTC)
        for one in core_of(system, "lost").members.current[:3]:
            give_up(system, one.follower, ids["lost"])
        for work in (
            databases["shop"].restore(just_now),
            call(UndeleteDatabase(database="deleted")),
            call(RecoverDatabase("lost", ())),
        ):
            with pytest.raises(Corrupt, match="missing or corrupt"):
                await work
        assert await rows(databases["shop"]) == [*range(5)]
        system.bucket.objects.update(missing)
        await call(UndeleteDatabase(database="deleted"))
        await call(RecoverDatabase("lost", ()))
        for name, count in (("shop", 5), ("deleted", 5), ("lost", 6)):
            assert await rows(await driver.connect(name)) == [*range(count)], name

    used(use)


def test_leftovers_of_failed_recovery_do_not_replace_acknowledged_writes() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await uploaded(database, [0])
        registry, own = (
            system.actors[REGISTRY_ACTOR_NAME].service._rebuilder,
            core_of(system).database_id,
        )
        entry: DatabaseEntry = await driver.peers.registry.perform(LookUp("shop"))
        aside = registry._open_recovery_staging_archive(own)
        held = aside.read_state()
        stale = LogEntryWriter(
            1,
            held.newest_restore_point.bookmark,
            held.newest_restore_point.time_us,
            lambda: held.newest_restore_point.time_us,
        )
        aside.upload_segment(
            held.newest_restore_point.bookmark, [stale.create_empty_entry().encoded_bytes_or_wal_chunk]
        )  # to nobody but one follower, long ago
        system.bucket.error = Unreachable("the bucket", "it is away")
        await insert_many(database, range(1, 4))
        for one in core_of(system).members.current[:3]:
            give_up(system, one.follower, own)
        system.bucket.error = None
        found = await registry.choose_recovery_point(
            entry, await system.actors[REGISTRY_ACTOR_NAME].service._followers_on_live_nodes(), ()
        )
        assert Bookmark.parse(found.bookmark).sequence == held.newest_restore_point.bookmark.sequence + 3

    used(use)


def test_recovery_waits_for_a_silent_follower() -> None:
    """That follower may hold the only copy of acknowledged writes."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await uploaded(database, [0])
        spare = [one.follower for one in elsewhere(system) if system.actors[one.follower].node.name]
        behind, longer = [
            one for one in spare if system.actors[one].node is not system.actors[REGISTRY_ACTOR_NAME].node
        ][:2]
        own, everyone = core_of(system).database_id, [one.follower for one in core_of(system).members.current]
        system.power_off(system.actors[behind].node.name)
        system.bucket.error = Unreachable("the bucket", "it is away")
        await insert_many(database, range(1, 9))
        leader = core_of(system).leader
        (peer,) = (one for one in leader.peers.values() if one.id.startswith(f"{longer}/"))
        await until(lambda: peer.acked_chunk_ordinal >= leader.commit_index.committed_chunk_ordinal)
        for one in {*everyone} - {behind, longer}:
            give_up(system, one, own)
        system.power_off(system.actors[longer].node.name)
        system.kill(primary_actor_name("shop"))
        system.power_on(system.actors[behind].node.name)
        await asyncio.sleep(3)
        system.bucket.error = None
        recover = partial(driver.peers.registry.perform, RecoverDatabase("shop"), 90.0)
        with pytest.raises(NotAllowed, match=rf"do not respond \({longer}\)"):
            await recover()
        system.power_on(system.actors[longer].node.name)
        await asyncio.sleep(5)
        await recover()
        assert await rows(database) == [*range(9)]

    used(use)


def test_database_being_created_is_not_recovered() -> None:
    """While its log is created, most followers do not know the database yet."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")
        rebuilt: list[str] = []

        async def recover(name: str, delay: float) -> None:
            await asyncio.sleep(delay)
            with contextlib.suppress(Error):
                await driver.peers.registry.perform(RecoverDatabase(name), seconds=60.0)
                rebuilt.append(name)

        async def use() -> None:
            for number in range(5):
                tries = [recover(f"shop{number}", 0.001 * step) for step in range(40)]
                database, _ = await asyncio.gather(prepared(driver, f"shop{number}"), asyncio.gather(*tries))
                await insert(database, number)
                assert await rows(database) == [number]
            assert not rebuilt

        await driver.start(use())

    played(scenario)


def test_database_whose_creation_was_interrupted_is_not_recovered() -> None:
    async def use(system: System, driver: Driver) -> None:
        await system.actors[REGISTRY_ACTOR_NAME].up.wait()
        registry: Any = system.actors[REGISTRY_ACTOR_NAME].service

        async def cut(_: DatabaseEntry) -> None:
            system.kill(REGISTRY_ACTOR_NAME)

        registry._bootstrapper.bootstrap = cut
        with contextlib.suppress(Error):
            await driver.peers.registry.perform(CreateDatabase("shop", "enam"))
        await until(lambda: system.actors[REGISTRY_ACTOR_NAME].service not in (None, registry))
        with pytest.raises(NotAllowed, match="so the database needs no recovery"):
            await driver.peers.registry.perform(RecoverDatabase("shop", ()), seconds=60.0)
        database = await prepared(driver, "shop")
        await insert(database, 1)
        assert await rows(database) == [1]

    used(use)
