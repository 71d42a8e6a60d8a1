"""What cold storage has of deleted databases goes, never what a fork needs, wherever it is cut."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.catalogue_database import CatalogueDatabase
from tests.support.cold_world import (
    DATABASE,
    DAY,
    Crash,
    ImagePages,
    Log,
    MemoryStore,
    begun,
    restored,
    run_within,
    snapshot_at,
    upload,
)

from raylite.actors.cold import marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.fork import fork
from raylite.actors.cold.manifest import SnapshotState, empty_database_manifest
from raylite.actors.cold.marker import OwnerMarker
from raylite.actors.cold.names import archive_folder, fork_retention_pin_name
from raylite.actors.cold.retention import RetentionPass, delete_archive, find_orphaned_forks
from raylite.actors.cold.snapshot import write_snapshot
from raylite.actors.registry.lifecycle.removal import ColdStorageRemover, FollowerDataRemover
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT, PAGE_SIZE
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.catalogue import DatabaseEntry, Fork
from raylite.protocol.errors import BookmarkError, Corrupt, Error, NotAllowed
from raylite.protocol.limits import (
    COLD_RETENTION_SECONDS,
    MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS,
    UNREFERENCED_OBJECT_GRACE_SECONDS,
)
from raylite.protocol.regions import Regions
from raylite.protocol.replication import messages as m
from raylite.protocol.system import Settings

CHILD, GRANDCHILD, OTHER = "f02cf02c", "5ec05ec0", "07e407e4"
COUNT = 12


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Log]:
    with Log(tmp_path_factory.mktemp("log")) as made:
        made.begin()
        made.grow(COUNT, 9000)
        yield made


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Log]:
    with Log(tmp_path_factory.mktemp("other"), OTHER) as made:
        made.begin()
        yield made


class Family:
    """A database, its fork and that one's, each with entries of its own, and one that is no relative; days later."""

    def __init__(self, path: Path, log: Log, other: Log) -> None:
        self.store = MemoryStore()
        parent = begun(self.store)
        upload(parent, log, [4, 9, COUNT])
        snapshot_at(parent, log, 7)
        self.ends: dict[str, tuple[Bookmark, bytes]] = {DATABASE: (log.end, log.image)}
        self._fork(path, DATABASE, CHILD, log.position(11), log.entries[10].image)
        end, image = self.ends[CHILD]
        self._fork(path, CHILD, GRANDCHILD, end, image)
        stranger = Archive(self.store, OTHER)
        stranger.upload_empty_database_snapshot()
        stranger.upload_segment(other.start, other.chunks())
        self.ends[OTHER] = (other.end, other.image)
        self.store.time += 2 * DAY
        self.store.writes = 0

    def _fork(self, path: Path, parent: str, fork_id: str, goal: Bookmark, image: bytes) -> None:
        made = fork(Archive(self.store, parent), fork_id, goal, lambda: 0.0)
        with Log(path / fork_id, fork_id, start=made.snapshot_state.bookmark, image=image) as own:
            own.empty(1)
            own.fill(500)
            upload(Archive(self.store, fork_id), own, [2])
            self.ends[fork_id] = (own.end, own.image)

    def check(self, store: MemoryStore, path: Path, without: set[str]) -> None:
        """All but these can be restored from this store."""
        for one, (end, image) in self.ends.items():
            if one not in without:
                assert restored(Archive(store, one), end, path / "r") == image


@pytest.fixture(scope="module")
def family(tmp_path_factory: pytest.TempPathFactory, log: Log, other: Log) -> Family:
    return Family(tmp_path_factory.mktemp("family"), log, other)


@pytest.fixture
def store(family: Family) -> MemoryStore:
    return family.store.copy()


def of(store: MemoryStore, database_id: str) -> set[str]:
    """Its objects."""
    return {one.name for one in store.list(archive_folder(database_id))}


def remove_now(store: MemoryStore, database_id: str) -> bool:
    return delete_archive(store, database_id, store.time)


def sweep(store: MemoryStore, database_id: str = DATABASE) -> None:
    store.settle()
    assert (
        not RetentionPass(Archive(store, database_id), lambda: store.time)
        .delete_expired_history()
        .failure_reason
    )


# One database


def test_nothing_is_left_of_a_database_and_all_of_the_others(
    family: Family, store: MemoryStore, tmp_path: Path
) -> None:
    before = store.objects.keys() - of(store, OTHER)
    assert remove_now(store, OTHER)
    assert store.objects.keys() == before
    family.check(store, tmp_path, {OTHER})
    assert remove_now(store, OTHER), "again it is the same"
    assert store.objects.keys() == before


def test_a_fork_goes_with_its_pins_and_what_was_kept_for_it(
    family: Family, store: MemoryStore, tmp_path: Path
) -> None:
    assert remove_now(store, GRANDCHILD)
    assert not of(store, GRANDCHILD)
    for owner in (DATABASE, CHILD):
        assert fork_retention_pin_name(owner, GRANDCHILD) not in store.objects
    assert fork_retention_pin_name(DATABASE, CHILD) in store.objects
    family.check(store, tmp_path, {GRANDCHILD})


def test_what_forks_need_of_a_database_stays_until_they_go(
    family: Family, store: MemoryStore, tmp_path: Path
) -> None:
    left = {GRANDCHILD, OTHER}
    for one in (CHILD, DATABASE):
        before = of(store, one)
        assert not remove_now(store, one)
        assert of(store, one) < before, "but no more than they need"
        assert not Archive(store, one).list_snapshots()
    family.check(store, tmp_path, {DATABASE, CHILD})
    assert fork_retention_pin_name(DATABASE, CHILD) not in store.objects
    assert remove_now(store, GRANDCHILD)
    for one in (DATABASE, CHILD):
        assert remove_now(store, one)
    assert all(one.startswith(archive_folder(OTHER)) for one in store.objects), left


def test_a_deleted_parent_is_given_up_once_a_fork_has_snapshots_of_its_own(
    family: Family, store: MemoryStore, tmp_path: Path
) -> None:
    assert remove_now(store, GRANDCHILD)
    assert not remove_now(store, DATABASE)
    archive = Archive(store, CHILD)
    end, image = family.ends[CHILD]
    state = SnapshotState(CHILD, end, 0, len(image) // PAGE_SIZE)
    archive.upload_snapshot(ImagePages(state, image))
    store.time += COLD_RETENTION_SECONDS + DAY
    sweep(store, CHILD)
    assert remove_now(store, DATABASE)
    family.check(store, tmp_path, {DATABASE, GRANDCHILD})


def test_nothing_of_a_database_goes_as_long_as_a_fork_of_it_cannot_be_read(store: MemoryStore) -> None:
    (name, _) = Archive(store, CHILD).list_snapshots()[0]
    store.change(str(name), b"damaged")
    chunks = {one for one in of(store, DATABASE) if "/snapshots/" not in one}
    with pytest.raises(Corrupt, match=CHILD):
        remove_now(store, DATABASE)
    assert of(store, DATABASE) == chunks


def test_a_database_that_cannot_be_read_itself_goes(store: MemoryStore) -> None:
    for name, _ in Archive(store, OTHER).list_snapshots():
        store.change(str(name), b"damaged")
    assert remove_now(store, OTHER)
    assert not of(store, OTHER)


# Cuts


@pytest.mark.slow
@pytest.mark.parametrize("gone", [(OTHER,), (GRANDCHILD,), (CHILD,), (DATABASE,), (DATABASE, GRANDCHILD)])
def test_interrupted_after_any_write_nothing_that_others_need_is_gone_and_the_next_attempt_does_the_rest(
    family: Family, tmp_path: Path, gone: tuple[str, ...]
) -> None:
    whole = family.store.copy()
    done = [remove_now(whole, one) for one in gone]
    for at in itertools.count(1):
        store = family.store.copy()
        store.crash_at = at
        try:
            for one in gone:
                remove_now(store, one)
        except Crash:
            store.crash_at = None
        else:
            assert at > 2
            break
        family.check(store, tmp_path, set(gone))
        for one in (DATABASE, CHILD):
            if one not in gone:
                sweep(store, one)
        assert [remove_now(store, one) for one in gone] == done
        family.check(store, tmp_path, set(gone))
        find_orphaned_forks(store, {*family.ends}, store.time)  # which removes pins that a cut has left
        assert {one for one in store.objects if "/forks/" in one} == {
            one for one in whole.objects if "/forks/" in one
        }
        assert all(of(store, one) == of(whole, one) for one in gone)


@pytest.mark.slow
def test_a_removal_and_a_fork_at_once_leave_a_whole_fork_or_none(
    family: Family, log: Log, tmp_path: Path
) -> None:
    made: list[bool] = []
    for at in itertools.count():
        store = family.store.copy()
        made.clear()
        over = not run_within(
            store, partial(remove_now, store, DATABASE), partial(fork_now, store, log.position(5), made), at
        )
        if made[0]:
            (name, _) = Archive(store, "aaaa").list_snapshots()[0]
            assert restored(Archive(store, "aaaa"), name.bookmark, tmp_path / "r") == log.entries[4].image
        family.check(store, tmp_path, {DATABASE})
        if over:
            assert at > 10
            return


def test_a_fork_during_which_its_parent_is_removed_is_whole_or_none(
    family: Family, log: Log, tmp_path: Path
) -> None:
    made: list[bool] = []
    for at in itertools.count():
        store = family.store.copy()
        made.clear()
        over = not run_within(
            store, partial(fork_now, store, log.position(5), made), partial(remove_now, store, DATABASE), at
        )
        if made[0]:
            (name, _) = Archive(store, "aaaa").list_snapshots()[0]
            assert restored(Archive(store, "aaaa"), name.bookmark, tmp_path / "r") == log.entries[4].image
        family.check(store, tmp_path, {DATABASE})
        if over:
            assert at > 5
            return


def fork_now(store: MemoryStore, goal: Bookmark, made: list[bool]) -> None:
    try:
        fork(Archive(store, DATABASE), "aaaa", goal, lambda: 0.0)
    except (BookmarkError, Corrupt):
        made.append(False)
    else:
        made.append(True)


# Forks that were never made


def test_a_fork_that_nobody_knows_is_a_stray_once_nobody_can_be_about_to_make_it(store: MemoryStore) -> None:
    known = {DATABASE, CHILD, OTHER}
    assert find_orphaned_forks(store, known, store.time) == {GRANDCHILD}
    assert find_orphaned_forks(store, {*known, GRANDCHILD}, store.time) == set()
    assert find_orphaned_forks(store, known, store.time - 2 * DAY) == set()


def test_a_pin_of_a_fork_of_which_there_is_nothing_else_goes(store: MemoryStore) -> None:
    store.put(fork_retention_pin_name(OTHER, "aaaa"), b"pin")
    assert find_orphaned_forks(store, {OTHER}, store.time) == set()
    assert fork_retention_pin_name(OTHER, "aaaa") in store.objects, "it may be about to be made"
    assert (
        find_orphaned_forks(store, {OTHER, "aaaa"}, store.time + UNREFERENCED_OBJECT_GRACE_SECONDS) == set()
    )
    assert fork_retention_pin_name(OTHER, "aaaa") not in store.objects


# The registry's part


class World:
    """A catalogue, and a store in a folder. now_us: our clock and the store's are the same."""

    def __init__(self, path: Path) -> None:
        self.database = CatalogueDatabase(path / "catalogue")
        self.catalogue = self.database.catalogue
        self.store = MemoryStore()
        marker.claim_store(self.store, OwnerMarker("system"))
        settings = Settings("system", str(path), b"", Regions(), cold="memory")
        self.removal = FollowerDataRemover(self.catalogue, dropped, cold=True)
        self.off_seconds = 0.0
        self.jurisdiction = settings.cold_stores[0]
        self.cold = ColdStorageRemover(
            self.catalogue, self.removal, settings, self.now_us, lambda _: self.store
        )

    def now_us(self) -> int:
        return int((self.store.time + self.off_seconds) * 1e6)

    async def look(self) -> None:
        self.store.settle()
        self.error = ""
        try:
            await self.cold.remove_expired_data(self.jurisdiction)
        except Error as error:
            self.error = error.summary

    async def notes(self) -> list[str]:
        return await self.catalogue.tombstone_ids()

    async def make(self, database_id: str, fork: Fork | None = None) -> DatabaseEntry:
        entry = DatabaseEntry(database_id, database_id, None, "enam", (), "auto", self.now_us(), fork)
        await self.catalogue.insert(entry)
        # Unlike the snapshot of an empty database, this one has a chunk that forks must pin.
        pages = SimpleNamespace(
            snapshot_state=empty_database_manifest(database_id).snapshot_state,
            read_pages=lambda *_: EMPTY_DATABASE_FILE_CONTENT,
        )
        write_snapshot(self.store, pages, None)
        return entry


async def dropped(follower: str, message: m.DeleteDatabaseLogRequest) -> object:
    return m.DeleteDatabaseLogReply(message.database_id)


def run(path: Path, case: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        world = World(path)
        await world.catalogue.migrate()
        try:
            await case(world)
        finally:
            world.database.engine.close()

    asyncio.run(main())


def test_objects_go_a_retention_after_the_deletion_and_the_note_when_followers_were_told_too(
    tmp_path: Path,
) -> None:
    async def case(world: World) -> None:
        await world.catalogue.delete(await world.make(OTHER), world.now_us())
        world.store.time += COLD_RETENTION_SECONDS - 1
        await world.removal.drop_deleted_database_logs(["follower:0"], world.now_us())
        await world.look()
        assert (await world.notes(), world.removal.may_have_databases_to_drop) == ([OTHER], True)
        await world.removal.drop_deleted_database_logs(["follower:0"], world.now_us())
        assert not world.removal.may_have_databases_to_drop, "followers have nothing, cold storage has"
        assert of(world.store, OTHER)
        world.store.time += 1
        await world.look()
        assert not of(world.store, OTHER)
        assert await world.notes() == []
        await world.catalogue.delete(await world.make(CHILD), world.now_us())
        world.removal.may_have_databases_to_drop = True
        world.store.time += COLD_RETENTION_SECONDS
        await world.look()
        assert not of(world.store, CHILD)
        assert await world.notes() == [CHILD], "followers hold it still"
        await world.removal.drop_deleted_database_logs(["follower:0"], world.now_us())
        await world.look()
        assert await world.notes() == []

    run(tmp_path, case)


def test_nothing_goes_while_clocks_disagree_or_the_store_is_another_s(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.catalogue.delete(await world.make(OTHER), world.now_us())
        world.store.time += COLD_RETENTION_SECONDS
        for world.off_seconds in (
            MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS + 1,
            -MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS - 1,
        ):
            await world.look()
            assert "stay in cold storage until the wrong clock is corrected" in world.error
        world.off_seconds = 0.0
        marker.take_over_store(world.store, OwnerMarker("successor"), "system")
        await world.look()
        assert "belongs to system successor" in world.error
        assert of(world.store, OTHER)
        world.store.delete("successors/00000001")
        await world.look()
        assert (world.error, of(world.store, OTHER)) == ("", set())

    run(tmp_path, case)


def test_one_that_cannot_be_removed_holds_no_other_up(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        for one in (DATABASE, OTHER):
            await world.catalogue.delete(await world.make(one), world.now_us())
        fork(Archive(world.store, DATABASE), CHILD, empty_log_bookmark(DATABASE), lambda: 0.0)
        (name, _) = Archive(world.store, CHILD).list_snapshots()[0]
        world.store.change(str(name), b"damaged")
        world.store.time += COLD_RETENTION_SECONDS
        await world.look()
        assert DATABASE in world.error
        assert not of(world.store, OTHER)

    run(tmp_path, case)


def test_a_fork_that_was_never_made_is_noted_and_cannot_be_made_any_more(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.make(DATABASE)
        goal = empty_log_bookmark(DATABASE)
        begun = Fork(DATABASE, str(goal), 0)
        fork(Archive(world.store, DATABASE), CHILD, goal, lambda: 0.0)
        fork(Archive(world.store, DATABASE), GRANDCHILD, goal, lambda: 0.0)
        await world.look()
        assert await world.notes() == []
        await world.catalogue.insert(DatabaseEntry(GRANDCHILD, "made", None, "enam", (), "auto", 1, begun))
        world.store.time += UNREFERENCED_OBJECT_GRACE_SECONDS
        world.removal.may_have_databases_to_drop = False
        await world.look()
        assert (await world.notes(), world.removal.may_have_databases_to_drop) == ([CHILD], True)
        with pytest.raises(NotAllowed, match=r"creating the fork .* after its deadline"):
            await world.catalogue.insert(DatabaseEntry(CHILD, "late", None, "enam", (), "auto", 1, begun))
        assert [one.name for one in await world.catalogue.list_databases()] == [DATABASE, "made"]
        assert of(world.store, CHILD)
        world.store.time += COLD_RETENTION_SECONDS
        await world.removal.drop_deleted_database_logs([], world.now_us())
        await world.look()
        assert not of(world.store, CHILD)
        assert fork_retention_pin_name(DATABASE, CHILD) not in world.store.objects
        assert of(world.store, GRANDCHILD)
        assert await world.notes() == []

    run(tmp_path, case)


def test_what_is_a_database_is_never_noted_as_a_stray(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.make(CHILD)
        await world.catalogue.add_abandoned_fork_tombstone(CHILD, 1)
        assert await world.notes() == []

    run(tmp_path, case)


def test_what_is_not_kept_any_more_does_not_come_back_empty(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        entry = await world.make(DATABASE)
        await world.catalogue.delete(entry, world.now_us())
        former = await world.catalogue.find_last_deleted_database(DATABASE)
        assert former is not None
        assert (await world.cold.fork_deleted_database(former, CHILD)).parent == DATABASE
        world.store.time += COLD_RETENTION_SECONDS
        with pytest.raises(NotAllowed, match="which has no data in cold storage"):
            await world.cold.fork_deleted_database(former, GRANDCHILD)

    run(tmp_path, case)


def test_clone_does_not_remove_a_database_that_the_original_still_writes(tmp_path, other):
    async def case(world):
        await world.catalogue.delete(await world.make(OTHER), world.now_us())
        world.store.time += COLD_RETENTION_SECONDS
        Archive(world.store, OTHER).upload_segment(other.start, other.chunks())
        before = of(world.store, OTHER)
        await world.look()
        assert of(world.store, OTHER) == before
        assert not world.error  # a restored backup has new timestamps too

    run(tmp_path, case)


def test_nothing_is_removed_while_cold_storage_holds_another_catalogue(tmp_path):
    async def case(world):
        await world.catalogue.delete(await world.make(OTHER), world.now_us())
        world.store.time += COLD_RETENTION_SECONDS
        world.cold._has_archive_conflict = lambda: asyncio.sleep(0, True)
        await world.look()
        assert of(world.store, OTHER)
        assert "conflicting history of the catalogue" in world.error

    run(tmp_path, case)
