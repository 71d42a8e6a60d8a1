"""The database files of primaries and replicas: corruption, checkpoints and the size of the WAL."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.simulation.system import defects
from tests.simulation.system.checker import checker
from tests.simulation.system.helpers import (
    insert,
    insert_many,
    played,
    rows,
    used,
)
from tests.simulation.system.loop import running
from tests.simulation.system.mutation import Defect, mutation_test
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared

from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.actors.writer.wal_reader import WalReader
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import Config
from raylite.protocol.errors import (
    Corrupt,
    Error,
    StorageFull,
)
from raylite.protocol.system import primary_actor_name

pytestmark = pytest.mark.slow


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("first", [0, 4096])
def test_corrupt_file_is_rebuilt(first: int) -> None:
    async def use(system: System, driver: Driver) -> None:
        limits.WAL_CHECKPOINT_BYTES = 8192
        database = await prepared(driver, "shop")
        for number in range(60):
            await insert(database, number)
        await asyncio.sleep(2)
        system.kill(primary_actor_name("shop"))
        for file in system.directory.glob("node-*/databases/*/*/generation-*/database"):
            data = bytearray(file.read_bytes())
            for page in range(first, len(data), 4096):
                data[page : page + 64] = b"\xa5" * 64
            file.write_bytes(data)
        with checker("the file is rebuilt", Corrupt):
            assert await rows(database) == list(range(60))
        for region in ("enam", "weur", "apac"):
            near = (await driver.connect("shop", region)).with_session()
            assert len(await near.prepare("SELECT n FROM t").raw()) == 60

    used(use)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("placement", ["dedicated", "shared"])
def test_new_file_is_rebuilt_at_once_and_only_a_repeated_rebuild_waits(placement):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await insert(database, 1)

        async def is_rebuilt_after_corruption():
            primary = system.service(primary_actor_name("shop"))
            context = contextvars.copy_context()
            context.run(running.set, system.find(primary.name)[0].process)
            error = Corrupt("the database file", "page 2", "malformed")
            system.loop.call_soon(primary._dispatcher.report_corruption, error, context=context)
            await asyncio.sleep(5)
            assert await rows(database) == [1]
            return system.service(primary_actor_name("shop")) is not primary

        limits.DAMAGED_AGAIN_SECONDS = 30.0
        assert await is_rebuilt_after_corruption()
        assert not await is_rebuilt_after_corruption()
        status = await system.service(primary_actor_name("shop")).status()
        assert "still corrupt" in " ".join(status.problems)
        await asyncio.sleep(limits.DAMAGED_AGAIN_SECONDS)
        assert await is_rebuilt_after_corruption()

    used(use, config=Config(placement=placement))


def test_corrupt_file_found_by_verify_is_rebuilt() -> None:
    async def use(system: System, driver: Driver) -> None:
        limits.WAL_CHECKPOINT_BYTES = 8192
        database = await prepared(driver, "shop")
        await insert_many(database, range(60))
        await asyncio.sleep(2)
        system.kill(primary_actor_name("shop"))
        for file in system.directory.glob("node-*/databases/*/primary/generation-*/database"):
            data = bytearray(file.read_bytes())
            data[4096 : 4096 + 64] = b"\xa5" * 64
            file.write_bytes(data)
        with contextlib.suppress(Error):
            assert (await database.verify()).problems == ()
        assert (await database.verify()).problems == ()
        assert await rows(database) == list(range(60))

    used(use)


def test_unreadable_commit_restarts_the_primary() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 1)
        commit = WalReader.read_commit

        def lost(self: WalReader, frames: int) -> Any:
            WalReader.read_commit = commit  # type: ignore[method-assign]
            raise Corrupt("a WAL", f"frame {frames}", "it cannot be read")

        WalReader.read_commit = lost  # type: ignore[method-assign]
        with contextlib.suppress(Error):
            await insert(database, 2)
        with checker("the primary restarts", TimeoutError):
            async with asyncio.timeout(10):
                await insert(database, 3)
                assert await rows(database) in ([1, 3], [1, 2, 3])

    used(use)


@pytest.mark.parametrize("stuck", [False, True])
def test_wal_of_busy_database_is_bounded(stuck: bool) -> None:
    """Checkpoints run between concurrent writes. If they cannot, writes pause and resume later."""

    async def scenario(system: System) -> None:
        driver, distant = system.driver("client", "enam"), system.driver("distant", "weur")

        async def use() -> None:
            limits.WAL_PAUSE_BYTES, limits.WAL_CHECKPOINT_BYTES = 96 << 10, 32 << 10
            database = await prepared(driver, "shop")
            await insert(database, 0)
            checkpoint, wals = PrimaryDatabaseFile.checkpoint, set[Path]()

            def tried(self: PrimaryDatabaseFile, committed: Bookmark) -> int:
                wals.add(Path(f"{self.database_path}-wal"))
                return size_of(wals) if stuck else checkpoint(self, committed)

            PrimaryDatabaseFile.checkpoint = tried  # type: ignore[method-assign]
            writing = asyncio.gather(
                *(insert_many(database, range(one, 330, 30)) for one in range(1, 21)),
                distant.start(write_from_afar()),
            )
            await asyncio.wait([writing], timeout=5)
            with checker("writes pause"):
                assert writing.done() is not stuck
            assert (96 << 10 if stuck else 32 << 10) <= size_of(wals) < (160 << 10 if stuck else 80 << 10)
            PrimaryDatabaseFile.checkpoint = checkpoint  # type: ignore[method-assign]
            await writing
            assert len(await rows(database)) == 330

        async def write_from_afar() -> None:
            """These come while the others wait for their quorum."""
            database = await distant.connect("shop")
            await asyncio.gather(*(insert_many(database, range(one, 330, 30)) for one in range(21, 31)))

        await driver.start(use())

    played(scenario)


def size_of(files: Iterable[Path]) -> int:
    """Return the size of the largest file."""
    return max(one.stat().st_size for one in files)


def test_failed_checkpoint_is_retried_without_writes() -> None:
    """Otherwise a disk with no room for a larger WAL would never accept a write again."""

    async def use(system: System, driver: Driver) -> None:
        limits.WAL_CHECKPOINT_BYTES = 64 << 10
        database, checkpoint, sizes = (
            await prepared(driver, "shop"),
            PrimaryDatabaseFile.checkpoint,
            list[int](),
        )

        def tried(self: PrimaryDatabaseFile, committed: Bookmark) -> int:
            if not sizes:
                sizes.append(-1)
                raise StorageFull(str(self.database_path), "once")
            sizes.append(checkpoint(self, committed))
            return sizes[-1]

        PrimaryDatabaseFile.checkpoint = tried  # type: ignore[method-assign]
        for number in range(40):
            await insert(database, number)
            if sizes:
                break
        await asyncio.sleep(2 * limits.DISK_FULL_RETRY_SECONDS)
        assert sizes == [-1, 0]

    used(use)


def test_transaction_larger_than_replica_wal_limit_keeps_the_replica() -> None:
    """The limit applies only to a WAL that readers keep from restarting."""

    async def use(system: System, driver: Driver) -> None:
        limits.MAX_REPLICA_WAL_BYTES, limits.WAL_CHECKPOINT_BYTES = 64 << 10, 16 << 10
        database = await prepared(driver, "shop")
        await database.exec("CREATE TABLE large (a)")
        add = database.prepare("INSERT INTO large VALUES (zeroblob(40000))")
        await database.batch([add] * 10)
        await database.batch([add] * 10)
        await asyncio.sleep(10)
        assert not system.crashes

    used(use)


test_it_is_noticed_that = mutation_test(
    Defect(
        "a damaged copy stays",
        defects.keeps_damaged_copies,
        partial(test_corrupt_file_is_rebuilt, 4096),
        "the file is rebuilt",
    ),
    Defect(
        "a primary goes on after a commit that it could not read back",
        defects.goes_on_after_a_lost_commit,
        test_unreadable_commit_restarts_the_primary,
        "the primary restarts",
    ),
    Defect(
        "writes continue while the WAL is too large",
        defects.never_pauses_writes,
        partial(test_wal_of_busy_database_is_bounded, stuck=True),
        "writes pause",
    ),
)
