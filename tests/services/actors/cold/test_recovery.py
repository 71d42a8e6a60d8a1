"""Cold storage is all that is left: another system goes on with it. In one process, without Ray."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
import pytest
from tests.support.cluster_world import FakeCluster
from tests.support.cold_system import archiving_of
from tests.support.local_system import LocalSystem, UnsupervisedPrimary
from tests.support.waiting import until

from raylite.actors.cluster import recovery
from raylite.actors.cold import marker
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.marker import OwnerMarker
from raylite.actors.cold.names import snapshot_folder
from raylite.actors.cold.recovery import log_start_after_recovery
from raylite.actors.primary.archiving import ArchiveManager
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.registry import Registry
from raylite.actors.startup.data_directory import DataDirectory
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError, Corrupt, Error, ForeignDirectory
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, UndeleteDatabase
from raylite.protocol.quorum import Members
from raylite.protocol.rebuilt import UNREAD_RECOVERY_POINT, RecoveryPoint, RecoveryReport
from raylite.protocol.replication.log_base import LogBase
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    REGISTRY_DATABASE_NAME,
    FollowerLocation,
    Node,
    PrimaryConfig,
    SystemRecord,
    primary_actor_name,
)
from raylite.protocol.versions import DATA_FORMAT_VERSION
from raylite.runtime.ports.registry import GetRecoveryReport, LookUp, ReadRecoveryPoints, WaitUntilReady, Wake

NODES = [Node(str(number), "enam") for number in range(5)]


class WholeSystem(LocalSystem):
    """Five followers, a registry, and its databases; with cold storage at `cold`."""

    def __init__(self, directory: Path, cold: Path, record: SystemRecord) -> None:
        super().__init__(directory)
        self.record, self.database_id = record, record.registry_id
        self.settings = msgspec.structs.replace(self.settings, system_id=record.system_id, cold=str(cold))
        self.cluster = FakeCluster(NODES)
        self.cluster.on_start_primary = self._run_primary

    def _run_primary(self, config: PrimaryConfig) -> None:
        services = self.surroundings.services
        if primary_actor_name(config.database) not in services:
            made = UnsupervisedPrimary(config, self.settings, self.surroundings)
            services[made.name] = made

    async def start(self) -> None:
        for index in range(5):
            self.start_follower(index)
        self.members = await self._found(self.database_id, self._base)
        self.start_registry()

    def _base(self, members: Members) -> LogBase | None:
        return log_start_after_recovery(self.record.rebuilt, members) if self.record.rebuilt else None

    def start_registry(self) -> Registry:
        config = PrimaryConfig(self.database_id, REGISTRY_DATABASE_NAME, self.members, "enam", "registry")
        sites = [FollowerLocation(f"follower:{node.id}", node.id, node.region) for node in NODES]
        made = Registry(config, self.settings, self.surroundings, self.cluster, sites, self.record.rebuilt)
        self.surroundings.services[REGISTRY_ACTOR_NAME] = made
        return made

    @property
    def registry(self) -> Registry:
        found = self.surroundings.services[REGISTRY_ACTOR_NAME]
        assert isinstance(found, Registry)
        return found

    def primary(self, name: str) -> Primary:
        found = self.surroundings.services[primary_actor_name(name)]
        assert isinstance(found, Primary)
        return found

    async def create(self, name: str) -> str:
        entry = await self.registry.perform(CreateDatabase(name, "enam", "disabled", near="enam"))
        await self.registry.perform(Wake(name))
        await self.query(
            primary_actor_name(name), "CREATE TABLE t (n INTEGER)", database_id=entry.database_id
        )
        return entry.database_id

    async def write(self, name: str, *numbers: int) -> Bookmark:
        database_id = (await self.registry.perform(Wake(name))).database_id
        sql = "INSERT INTO t VALUES (?)"
        answers = [
            await self.query(primary_actor_name(name), sql, n, database_id=database_id) for n in numbers
        ]
        return Bookmark.parse(answers[-1].bookmark)

    async def rows(self, name: str, bookmark: str = "") -> list[object]:
        database_id = (await self.registry.perform(Wake(name))).database_id
        answer = await self.query(
            primary_actor_name(name), "SELECT n FROM t ORDER BY n", bookmark=bookmark, database_id=database_id
        )
        return [row[0] for row in answer.results[0].rows]

    async def uploaded(self) -> None:
        """All that was acknowledged is held."""
        for one in (self.registry.catalogue_primary, *self.surroundings.services.values()):
            if isinstance(one, Primary):
                archiving = archiving_of(one)
                await until(partial(has_begun, archiving))
                place = one.replicator.state_machine.commit_position if one.replicator else None
                assert place is not None
                await archiving.upload_log_through(place)


async def has_begun(archiving: ArchiveManager) -> bool:
    return not archiving.upload_state().failure_reason


def first(tmp_path: Path) -> WholeSystem:
    """A system that is founded as they are."""
    cold = tmp_path / "cold"
    record = SystemRecord(DATA_FORMAT_VERSION, "first", "0123456789abcdef", "secret")
    marker.claim_store(open_store(str(cold)), OwnerMarker(record.system_id, record.registry_id))
    return WholeSystem(tmp_path / "first", cold, record)


def second(tmp_path: Path, directory: str = "second") -> WholeSystem:
    """A system that goes on with what the cold storage of another one holds."""
    cold, data = tmp_path / "cold", directory_of(tmp_path / directory)
    record = recovery.begin_recovery_from_cold_storage(data, str(cold), ())
    recovery.take_over_cold_storage(record, str(cold))
    return WholeSystem(data.path, cold, record)


def directory_of(path: Path) -> DataDirectory:
    """As the process has it that owns it."""
    made = DataDirectory(path)
    made.lock()
    made.unlock()
    return made


async def within(system: WholeSystem, case: Callable[[], Awaitable[None]]) -> None:
    await system.start()
    try:
        await system.registry.perform(WaitUntilReady())
        await case()
    finally:
        await system.stop()


def of(found: RecoveryReport, name: str) -> RecoveryPoint:
    return next(one.rebuilt for one in found.databases if one.name == name)


def test_all_is_rebuilt_up_to_what_was_uploaded_and_bookmarks_of_what_is_lost_are_refused(
    tmp_path: Path,
) -> None:
    held: dict[str, Bookmark] = {}
    lost: dict[str, Bookmark] = {}

    async def live() -> None:
        for name in ("shop", "stock"):
            await old.create(name)
            held[name] = await old.write(name, 1, 2, 3)
        await old.uploaded()
        for name in ("shop", "stock"):
            lost[name] = await old.write(name, 4)
        held[REGISTRY_DATABASE_NAME] = committed_of(old.registry.catalogue_primary)
        await old.create("late")  # so the catalogue's last upload does not name it
        await archiving_of(old.primary("late")).upload_log_through(committed_of(old.primary("late")))

    async def live_again() -> None:
        await new.registry.perform(ReadRecoveryPoints(""))
        found = await new.registry.perform(GetRecoveryReport())
        assert [one.name for one in found.databases] == [REGISTRY_DATABASE_NAME, "shop", "stock"]
        for name in ("shop", "stock"):
            assert of(found, name).bookmark == str(held[name])
            assert await new.rows(name, str(held[name])) == [1, 2, 3]
            with pytest.raises(BookmarkError, match="was lost when this database was rebuilt"):
                await new.rows(name, str(lost[name]))
            place = await new.write(name, 5)
            assert await new.rows(name, str(place)) == [1, 2, 3, 5]
            assert str(place) > str(lost[name]), "bookmarks only grow"
            assert not (await new.primary(name).time_travel.verify_restore()).problems
        assert of(found, REGISTRY_DATABASE_NAME).bookmark == str(held[REGISTRY_DATABASE_NAME])
        assert not (await new.registry.status()).problems
        (late,) = recovery.databases_missing_from_catalogue(str(new.settings.cold), found.known_database_ids)
        assert late not in found.known_database_ids

    old = first(tmp_path)
    asyncio.run(within(old, live))
    new = second(tmp_path)
    assert new.record.rebuilt is not None
    assert new.record.rebuilt.bookmark == str(held[REGISTRY_DATABASE_NAME])
    asyncio.run(within(new, live_again))


@pytest.mark.slow
def test_only_the_archive_of_a_waking_database_is_read(tmp_path):
    async def live():
        for name in ("shop", "stock"):
            await old.create(name)
            await old.write(name, 1)
        await old.uploaded()

    async def live_again():
        assert await new.rows("shop") == [1]
        found = await new.registry.perform(GetRecoveryReport())
        assert of(found, "shop").bookmark
        assert of(found, "stock") == UNREAD_RECOVERY_POINT
        await new.write("shop", 2)
        await new.uploaded()

    async def live_a_third_time():
        await third.registry.perform(DeleteDatabase(database="stock"))
        await third.registry.perform(UndeleteDatabase(database="stock"))
        assert (await third.rows("shop"), await third.rows("stock")) == ([1, 2], [1])

    asyncio.run(within(old := first(tmp_path), live))
    asyncio.run(within(new := second(tmp_path), live_again))
    asyncio.run(within(third := second(tmp_path, "third"), live_a_third_time))


def committed_of(primary: Primary) -> Bookmark:
    assert primary.replicator is not None
    place = primary.replicator.state_machine.commit_position
    assert place is not None
    return place


@pytest.mark.slow
def test_cut_after_each_step_the_next_start_goes_on_and_nothing_is_rebuilt_twice(tmp_path: Path) -> None:
    async def live() -> None:
        for name in ("shop", "stock"):
            await old.create(name)
            await old.write(name, 1)
        await old.uploaded()

    async def begin() -> None:
        with pytest.raises(Error):
            await new.rows("stock")
        await new.write("shop", 2)
        await restart()
        new.cluster.failing = set()
        assert await new.rows("shop") == [1, 2], "shop is rebuilt, and not again"
        await until(lambda: answers("stock"))
        await new.create("more")
        await new.write("more", 7)
        await restart()
        assert await new.rows("more") == [7]
        assert await new.rows("stock") == [1]

    async def restart() -> None:
        await new.end(REGISTRY_ACTOR_NAME)
        new.forget_connections()
        new.start_registry()
        await new.registry.perform(WaitUntilReady())

    async def answers(name: str) -> bool:
        return primary_actor_name(name) in new.surroundings.services

    old = first(tmp_path)
    asyncio.run(within(old, live))
    data, cold = directory_of(tmp_path / "second"), str(tmp_path / "cold")
    record = recovery.begin_recovery_from_cold_storage(data, cold, ())
    assert recovery.begin_recovery_from_cold_storage(data, cold, ()) == record
    recovery.take_over_cold_storage(record, cold)
    before = len(open_store(cold).list(""))
    new = second(tmp_path)
    assert new.record == record
    assert len(open_store(cold).list("")) == before, "it is done already"
    new.cluster.failing = {"stock"}
    asyncio.run(within(new, begin))


@pytest.mark.slow
def test_a_database_that_cannot_be_rebuilt_is_named_and_holds_no_other_up(tmp_path: Path) -> None:
    async def live() -> None:
        for name in ("shop", "stock"):
            ids[name] = await old.create(name)
            await old.write(name, 1)
        await old.uploaded()

    async def live_again() -> None:
        await new.registry.perform(ReadRecoveryPoints(""))
        found = await new.registry.perform(GetRecoveryReport())
        assert "snapshot" in of(found, "stock").problem
        assert await new.rows("shop") == [1]
        with pytest.raises(Corrupt, match="could not be rebuilt"):
            await new.registry.perform(LookUp("stock"))
        await until(says_so)
        await new.registry.perform(DeleteDatabase(database="stock"))
        await new.create("stock")

    async def says_so() -> bool:
        return any("could not be rebuilt" in one for one in (await new.registry.status()).problems)

    ids: dict[str, str] = {}
    old = first(tmp_path)
    asyncio.run(within(old, live))
    store = open_store(str(tmp_path / "cold"))
    for one in store.list(snapshot_folder(ids["stock"])):
        path = tmp_path / "cold" / one.name
        path.write_bytes(path.read_bytes()[:-1])
    new = second(tmp_path)
    asyncio.run(within(new, live_again))


@pytest.mark.slow
def test_the_system_of_old_times_is_told_that_the_store_is_not_its_own_any_more(tmp_path: Path) -> None:
    async def live() -> None:
        await old.create("shop")
        await old.write("shop", 1)
        await old.uploaded()

    old = first(tmp_path)
    asyncio.run(within(old, live))
    new = second(tmp_path)
    with pytest.raises(ForeignDirectory, match=new.record.system_id):
        marker.check_store_owner(open_store(str(tmp_path / "cold")), old.record.system_id)
    again = second(tmp_path, "third")
    assert again.record.predecessor == new.record.system_id
    with pytest.raises(ForeignDirectory, match=again.record.system_id):
        recovery.take_over_cold_storage(new.record, str(tmp_path / "cold"))
