"""What was once broken, or may break in steps that few seeds take: each in a system of its own, led there."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from raylite.actors.sqlite.long_reads import Found, LongReads
from raylite.actors.sqlite.thread import DatabaseThread
from tests.simulation.system.loop import running
from tests.simulation.system.room import Scenario, play
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared

from raylite.actors import machine
from raylite.actors.core.piece import EntryWriter
from raylite.actors.core.primary import Phase
from raylite.actors.follower.follower import Follower, StoredLogs
from raylite.actors.primary.file import PrimaryFile, Ran
from raylite.actors.primary.relay import Relay
from raylite.actors.primary.wal_reader import Commit, WalReader
from raylite.actors.registry.catalogue import Catalogue
from raylite.actors.registry.followers import Enlistment
from raylite.actors.registry.registry import Registry
from raylite.actors.sqlite.engine import Apart
from raylite.actors.sqlite.trace import Tracer
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import (
    BookmarkError,
    ConstraintError,
    Corrupt,
    DatabaseNotFound,
    Error,
    LimitExceeded,
    NoQuorum,
    NotAllowed,
    OutcomeUnknown,
    StorageFull,
    Unreachable,
)
from raylite.policies.query import Mode, Query
from raylite.policies.quorum import Member, Members
from raylite.policies.rebuilt import RebuiltDatabase
from raylite.policies.system import REGISTRY, ROUTING, primary_name, replica_name
from raylite.router.client.database import AsyncDatabase
from raylite.router.client.statements import AsyncPast


def played(scenario: Scenario, **options: Any) -> None:
    """Plays it; fails with what it raised."""
    found = play(1, scenario, **options)
    assert not found.error, "\n".join([*found.noted, found.error])


def used(use: Callable[[System, Driver], Coroutine[Any, Any, None]], **options: Any) -> None:
    """Plays what a program does, with its driver, to a system; fails with what that raised."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")
        await driver.start(use(system, driver))

    played(scenario, **options)


async def rows(database: AsyncDatabase | AsyncPast) -> list[int]:
    """What the primary has."""
    return [int(str(row[0])) for row in await database.prepare("SELECT n FROM t ORDER BY n").raw()]


async def insert(database: AsyncDatabase, number: int) -> None:
    await database.prepare("INSERT INTO t VALUES (?)").bind(number).run()


async def insert_many(database: AsyncDatabase, numbers: Iterable[int]) -> None:
    for number in numbers:
        await insert(database, number)


async def until(condition: Any, seconds: float = 60.0) -> None:
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.001)


def core_of(system: System, name: str = "shop") -> Any:
    """The reign of a database's primary, None before there is one."""
    actor = system.actors.get(primary_name(name))
    relay = actor.service.relay if actor and actor.service else None
    return relay.core if relay else None


def elsewhere(system: System, name: str = "shop") -> list[Member]:
    """The members of this database's relay that are not on its primary's node."""
    node = system.actors[primary_name(name)].node
    members: Members = core_of(system, name).members
    return [one for one in members.current if system.actors[one.follower].node is not node]


def test_a_follower_that_missed_the_founding_keeps_what_it_has_acknowledged() -> None:
    """It was told of it later, and forgot its log in memory: with two others away an acknowledged write was lost."""

    async def scenario(system: System) -> None:
        await system.actors[REGISTRY].up.wait()
        registry = system.actors[REGISTRY].service
        assert isinstance(registry, Registry)
        await registry.ready()
        noted, gone = registry._catalogue.set_members, list[str]()  # pyright: ignore[reportPrivateUsage]

        async def away(entry: Any, members: Members) -> Any:
            here = system.actors[REGISTRY].node
            names = [one.follower for one in members.current]
            gone.extend(sorted(names, key=lambda name: system.actors[name].node is not here))
            system.power_off(system.actors[gone[3]].node.name)
            return await noted(entry, members)

        registry._catalogue.set_members = away  # type: ignore[method-assign]  # pyright: ignore[reportPrivateUsage]
        driver = system.driver("client", "weur")

        async def use() -> None:
            database = await prepared(driver, "shop")
            await insert(database, 1)
            nodes = [system.actors[one].node.name for one in gone]
            system.kill(
                REGISTRY
            )  # it would tell that follower as soon as it is back; so does the next one for a while
            await asyncio.sleep(10)
            system.power_on(nodes[3])
            await asyncio.sleep(5)
            for one in nodes[1:3]:
                system.power_off(one)
            await insert(database, 99)
            system.kill(primary_name("shop"))
            for one in nodes[1:3]:
                system.power_on(one)
            for one in (nodes[0], nodes[4]):
                system.power_off(one)
            system.kill(REGISTRY)
            async with asyncio.timeout(5 + limits.RESTART_WAIT_SECONDS):
                assert await rows(database) == [1, 99]

        await driver.start(use())

    played(scenario)


def test_a_change_of_members_that_is_cut_between_its_two_entries_ends_and_others_can_follow() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        members = core_of(system).members.current
        first, second = members[1].follower, members[2].follower
        change = asyncio.create_task(
            driver.around.call(primary_name("shop"), "replace_follower", first, "", seconds=60.0)
        )
        await until(lambda: core_of(system) and core_of(system).members.following)
        system.kill(primary_name("shop"))
        with contextlib.suppress(Error):
            await change
        await insert(database, 1)
        await until(
            lambda: core_of(system) and core_of(system).leader and not core_of(system).members.following
        )
        assert first not in {one.follower for one in core_of(system).members.current}
        system.power_off(system.actors[second].node.name)
        await until(lambda: second not in {one.follower for one in core_of(system).members.current})
        await insert(database, 2)
        assert await rows(database) == [1, 2]

    used(use)


@pytest.mark.parametrize("first", [0, 4096])
def test_a_copy_that_is_damaged_is_made_anew(first: int) -> None:
    async def use(system: System, driver: Driver) -> None:
        limits.WAL_CHECKPOINT_BYTES = 8192
        database = await prepared(driver, "shop")
        for number in range(60):
            await insert(database, number)
        await asyncio.sleep(2)
        system.kill(primary_name("shop"))
        for file in system.directory.glob("node-*/databases/*/*/generation-*/database"):
            data = bytearray(file.read_bytes())
            for page in range(first, len(data), 4096):
                data[page : page + 64] = b"\xa5" * 64
            file.write_bytes(data)
        assert await rows(database) == list(range(60))
        for region in ("enam", "weur", "apac"):
            near = (await driver.connect("shop", region)).with_session()
            assert len(await near.prepare("SELECT n FROM t").raw()) == 60

    used(use)


def test_a_copy_that_verify_finds_damaged_is_made_anew() -> None:
    async def use(system: System, driver: Driver) -> None:
        limits.WAL_CHECKPOINT_BYTES = 8192
        database = await prepared(driver, "shop")
        await insert_many(database, range(60))
        await asyncio.sleep(2)
        system.kill(primary_name("shop"))
        for file in system.directory.glob("node-*/databases/*/primary/generation-*/database"):
            data = bytearray(file.read_bytes())
            data[4096 : 4096 + 64] = b"\xa5" * 64
            file.write_bytes(data)
        with contextlib.suppress(Error):
            assert (await database.verify()).problems == ()
        assert (await database.verify()).problems == ()
        assert await rows(database) == list(range(60))

    used(use)


def test_a_commit_that_cannot_be_read_back_ends_the_process_and_the_next_one_goes_on() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 1)
        commit = WalReader.commit

        def lost(self: WalReader, frames: int) -> Any:
            WalReader.commit = commit  # type: ignore[method-assign]
            raise Corrupt("a WAL", f"frame {frames}", "it cannot be read")

        WalReader.commit = lost  # type: ignore[method-assign]
        with contextlib.suppress(Error):
            await insert(database, 2)
        async with asyncio.timeout(10):
            await insert(database, 3)
            assert await rows(database) in ([1, 3], [1, 2, 3])

    used(use)


def test_while_a_state_is_compared_with_cold_storage_reads_and_writes_go_on() -> None:
    async def use(system: System, driver: Driver) -> None:
        limits.WAL_PAUSE_BYTES, limits.WAL_CHECKPOINT_BYTES = 64 << 10, 16 << 10
        database = await prepared(driver, "shop")
        await insert(database, 0)
        system.bucket.seconds = 20.0
        verifying = asyncio.create_task(database.verify())
        for number in range(1, 60):
            began = system.loop.now
            await insert(database, number)
            assert await rows(database)
            assert system.loop.now - began < 1.0
        system.bucket.seconds = 0.02
        assert not (await verifying).problems

    used(use)


@pytest.mark.parametrize("stuck", [False, True])
def test_the_wal_of_a_busy_database_has_a_bound(stuck: bool) -> None:
    """It is checkpointed amid the writes of many; where that cannot be, writes wait, and go on afterwards."""

    async def scenario(system: System) -> None:
        driver, distant = system.driver("client", "enam"), system.driver("distant", "weur")

        async def use() -> None:
            limits.WAL_PAUSE_BYTES, limits.WAL_CHECKPOINT_BYTES = 96 << 10, 32 << 10
            database = await prepared(driver, "shop")
            await insert(database, 0)
            checkpoint, wals = PrimaryFile.checkpoint, set[Path]()

            def tried(self: PrimaryFile, confirmed: Bookmark) -> int:
                wals.add(Path(f"{self.database}-wal"))
                return size_of(wals) if stuck else checkpoint(self, confirmed)

            PrimaryFile.checkpoint = tried  # type: ignore[method-assign]
            writing = asyncio.gather(
                *(insert_many(database, range(one, 330, 30)) for one in range(1, 21)),
                distant.start(write_from_afar()),
            )
            await asyncio.wait([writing], timeout=5)
            assert writing.done() is not stuck
            assert (96 << 10 if stuck else 32 << 10) <= size_of(wals) < (160 << 10 if stuck else 80 << 10)
            PrimaryFile.checkpoint = checkpoint  # type: ignore[method-assign]
            await writing
            assert len(await rows(database)) == 330

        async def write_from_afar() -> None:
            """These come while the others wait for their quorum."""
            database = await distant.connect("shop")
            await asyncio.gather(*(insert_many(database, range(one, 330, 30)) for one in range(21, 31)))

        await driver.start(use())

    played(scenario)


def size_of(files: Iterable[Path]) -> int:
    """Of the largest, as it is on the disk."""
    return max(one.stat().st_size for one in files)


@pytest.mark.parametrize("callers", [1, 6])
def test_what_was_given_up_is_not_applied_though_it_ends_after_all(callers: int) -> None:
    """SQLite finished such a statement, and committed, in the moment before its process ended."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")

        async def use() -> None:
            limits.STATEMENT_SECONDS, limits.TOGETHER_SECONDS, limits.STUCK_SECONDS = 1.0, 1.0, 0.5
            database = await prepared(driver, "shop")
            await insert(database, 0)
            limits.AWAY_SECONDS = 0.0  # nothing runs on the loop
            finish = Tracer.finish

            def late(self: Tracer) -> None:
                if self.wrote:
                    Tracer.finish = finish  # type: ignore[method-assign]
                    machine.here.sleep(1.55)
                finish(self)

            Tracer.finish = late  # type: ignore[method-assign]
            numbers = range(1, callers + 1)
            told = await asyncio.gather(*(insert(database, one) for one in numbers), return_exceptions=True)
            refused = [one for one, error in zip(numbers, told, strict=True) if error is not None]
            assert [type(error) for error in told if error is not None] == [LimitExceeded]
            await asyncio.sleep(10)
            assert await rows(database) == [0, *(one for one in numbers if one not in refused)]

        await driver.start(use())

    found = play(1, scenario)
    assert not found.error, found.error


def test_a_statement_that_silences_a_primary_s_loop_is_carried_out_by_the_next_one() -> None:
    """Its text has been quick, so nothing else of the process runs until it ends, long after others took over."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        for number in range(3):
            await insert(database, number)
        here, finish = DatabaseThread.run_here, Tracer.finish

        def late(self: Tracer) -> None:
            Tracer.finish = finish  # type: ignore[method-assign]
            machine.here.sleep(60)
            finish(self)

        def run_here(self: DatabaseThread, job: Any) -> Any:
            DatabaseThread.run_here, Tracer.finish = here, late  # type: ignore[method-assign]
            return here(self, job)

        DatabaseThread.run_here = run_here  # type: ignore[method-assign]
        began = machine.here.boottime()
        await insert(database, 3)
        assert Tracer.finish is finish, "it ran on the loop"
        assert machine.here.boottime() - began < 20
        await asyncio.sleep(60)
        assert await rows(database) == [0, 1, 2, 3]

    used(use)


def test_a_turn_that_takes_the_loop_too_long_is_the_thread_s_and_no_text_is_to_blame() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        for number in range(3):
            await insert(database, number)
        together, finish, turns = PrimaryFile.run_together, Tracer.finish, list[tuple[int, bool]]()

        def watched(
            self: PrimaryFile, queries: Sequence[Query], seconds: float, until: float = math.inf
        ) -> list[Ran]:
            if "INTO t " in queries[0].statements[0].sql:  # no turn of the registry's
                turns.append((len(queries), until < math.inf))
            return together(self, queries, seconds, until)

        def slow(self: Tracer) -> None:
            if self.wrote:
                machine.here.sleep(limits.AWAY_SECONDS / 4)
            finish(self)

        PrimaryFile.run_together = watched  # type: ignore[method-assign]
        Tracer.finish = slow  # type: ignore[method-assign]
        await asyncio.gather(*(insert(database, number) for number in range(3, 13)))
        Tracer.finish = finish  # type: ignore[method-assign]
        await insert(database, 13)
        assert turns == [(10, True), (10, False), (1, False)]
        await asyncio.sleep(limits.APART_SECONDS)
        await insert(database, 14)
        assert turns[3:] == [(1, True)]
        assert await rows(database) == [*range(15)]

    used(use)


def test_a_fault_on_a_primary_s_loop_ends_its_process_and_nobody_waits_for_ever() -> None:
    """The event loop itself would only log it. The write had run, and was not answered."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        for number in range(3):
            await insert(database, number)
        finished = Relay.finished

        def broken(*_: Any) -> Any:
            Relay.finished = finished  # type: ignore[method-assign]
            raise RuntimeError("a fault that nobody knows of")

        Relay.finished = broken  # type: ignore[method-assign, assignment]
        await insert(database, 3)
        assert Relay.finished is finished
        assert await rows(database) == [0, 1, 2, 3]

    used(use)


def test_of_writes_that_come_at_once_each_has_its_own_outcome() -> None:
    """Some fail, which undoes what the others did with them in one transaction; scripts are never part of one."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await database.exec("CREATE TABLE u (n UNIQUE)")
        add = database.prepare("INSERT INTO u VALUES (?)")
        await asyncio.gather(add.bind(-1).run(), insert(database, 0))
        undone, together = list[int](), PrimaryFile.run_together

        def watched(
            self: PrimaryFile, queries: Sequence[Query], seconds: float, until: float = 0.0
        ) -> list[Ran]:
            assert all(query.mode is not Mode.SCRIPT for query in queries)
            try:
                return together(self, queries, seconds, until)
            except Apart:
                undone.append(len(queries))
                raise

        PrimaryFile.run_together = watched  # type: ignore[method-assign]
        script = "INSERT INTO t VALUES (7)"
        await database.prepare(script).run()
        told = await asyncio.gather(
            *(add.bind(number % 10).run() for number in range(30)),
            *(database.exec(script) for _ in range(3)),
            *(insert(database, number) for number in range(100, 110)),
            return_exceptions=True,
        )
        assert undone
        assert sum(isinstance(one, ConstraintError) for one in told[:30]) == 20
        assert sum(isinstance(one, BaseException) for one in told) == 20
        kept = await database.prepare("SELECT n FROM u ORDER BY n").raw()
        assert [row[0] for row in kept] == list(range(-1, 10))
        assert await rows(database) == [0, 7, 7, 7, 7, *range(100, 110)]

    used(use)


@pytest.mark.parametrize("way", ["session", "transaction"])
def test_who_reads_before_he_repeats_a_write_has_it_once(way: str) -> None:
    """It was on its way still, at a replica or in the network, and took effect after the read that did not find it."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "weur")

        async def use() -> None:
            database = await prepared(driver, "shop")
            await asyncio.sleep(3)
            session = database.with_session()
            assert (await session.prepare("SELECT count(*) AS n FROM t").first()) == {"n": 0}
            write: Callable[..., Awaitable[object]] = session.prepare("INSERT INTO t VALUES (7)").run
            asked = replica_name("shop", "weur")
            if way == "transaction":
                transaction = session.transaction()
                await transaction.prepare("INSERT INTO t VALUES (7)").run()
                write, asked = transaction.commit, primary_name("shop")
            system.network.deaf.add(system.actors[asked].node.name)
            with pytest.raises(OutcomeUnknown):
                await write(timeout=1.0)
            asyncio.get_running_loop().call_later(0.3, system.network.heal)
            if await session.prepare("SELECT count(*) AS n FROM t").first("n") == 0:
                await session.prepare("INSERT INTO t VALUES (7)").run()
            await asyncio.sleep(15)
            assert await rows(database) == [7]

        await driver.start(use())

    played(scenario)


def test_a_write_in_doubt_stops_no_reads_while_followers_have_no_room() -> None:
    """What settles it is an entry, for which all reads would wait if nobody could take that."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        session = database.with_session()
        await session.prepare("INSERT INTO t VALUES (1)").run()
        for member in elsewhere(system)[:3]:
            system.disks[system.actors[member.follower].node.name].capacity = 0

        async def fill() -> None:
            for number in range(100):
                await insert(database, number)
                await asyncio.sleep(0.5)

        with pytest.raises(StorageFull):
            await fill()
        asker = session._asker  # pyright: ignore[reportPrivateUsage]
        since = session.bookmark
        asker.lose(Query(asker.database_id, Mode.RUN, (), "", 1.0, key=b"it never arrived", since=since))
        assert await session.prepare("SELECT 1").raw(timeout=3.0) == [[1]]
        assert not asker.doubts
        assert await database.prepare("SELECT 1").raw(timeout=3.0) == [[1]]

    used(use)


def test_a_write_that_breaks_a_constraint_costs_those_that_come_with_it_little() -> None:
    """All of that text ran by themselves for ten seconds: one such write in a thousand halved what others got done."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await database.exec("CREATE TABLE u (n INTEGER PRIMARY KEY)")
        add = database.prepare("INSERT INTO u VALUES (?)")
        await add.bind(0).run()
        for turn in range(4):
            before = core_of(system).leader.window.end
            numbers = [0, *range(100 * turn + 1, 100 * turn + 30)]
            told = await asyncio.gather(*(add.bind(one).run() for one in numbers), return_exceptions=True)
            assert [one for one, did in zip(numbers, told, strict=True) if isinstance(did, Error)] == [0]
            assert core_of(system).leader.window.end - before <= 3, "entries"

    used(use)


def test_a_change_of_members_is_not_refused_because_clients_wait() -> None:
    async def use(system: System, driver: Driver) -> None:
        limits.WAITING_QUERIES = 128
        database = await prepared(driver, "shop")
        core = core_of(system)
        node = system.actors[primary_name("shop")].node
        node.slow = 1.0
        waiting = [asyncio.create_task(insert(database, number)) for number in range(140)]
        await asyncio.sleep(0.5)
        follower = core.members.current[1].follower
        change = asyncio.create_task(
            driver.around.call(primary_name("shop"), "replace_follower", follower, "", seconds=120.0)
        )
        await asyncio.sleep(5)
        node.slow = 0.0
        await change
        await asyncio.gather(*waiting, return_exceptions=True)
        assert not system.crashes

    used(use)


def test_cold_storage_that_refuses_access_keeps_no_replica_from_starting() -> None:
    async def scenario(system: System) -> None:
        driver = system.driver("client", "weur")

        async def use() -> None:
            system.bucket.error = NotAllowed("Reading the bucket", "Renew the credentials.")
            database = await prepared(driver, "shop")
            await insert(database, 1)
            session = database.with_session()
            async with asyncio.timeout(30):
                while (await session.prepare("SELECT n FROM t").all()).meta.served_by_primary:
                    await asyncio.sleep(0.1)
            assert not system.crashes

        await driver.start(use())

    played(scenario)


def test_a_database_that_sleeps_survives_the_loss_of_three_disks_one_after_the_other() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 1)
        members = core_of(system).members.current
        nodes = [system.actors[one.follower].node.name for one in members]
        await until(lambda: primary_name("shop") not in system.actors)
        for node in nodes[:2]:
            system.lose_disk(node)
            await asyncio.sleep(100)
        system.power_off(nodes[2])  # for good
        await asyncio.sleep(200)
        system.lose_disk(nodes[3])
        await asyncio.sleep(100)
        await until(lambda: primary_name("shop") not in system.actors)
        assert await rows(database) == [1]

    used(use, rest_seconds=5.0)


def test_sleeping_databases_that_a_disk_is_lost_of_are_awake_a_few_at_a_time() -> None:
    """Each stayed awake for as long as if somebody had used it: the processes of all took the machines' memory."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")
        limits.WOKEN_AT_ONCE = 1
        names = [f"shop{number}" for number in range(3 * len(system.nodes))]

        def awake() -> int:
            return sum(primary_name(name) in system.actors for name in names)

        async def use() -> None:
            entries = [await driver.entry(name) for name in names]
            limits.SLEEPERS_SECONDS = 600.0
            lost = "follower:0"
            before = {one.database_id: one.members for one in entries}
            system.lose_disk(system.actors[lost].node.name)
            most, registry = 0, system.actors[REGISTRY].service
            while any(one.members == before[one.database_id] for one in await registry._catalogue.all()):
                most = max(most, awake())
                await asyncio.sleep(0.5)
            assert 0 < most <= len(system.nodes) + 1
            await until(lambda: not awake())

        await driver.start(use())

    played(scenario, rest_seconds=3600.0)


def test_a_follower_that_lost_its_disk_is_a_member_again_though_nobody_writes() -> None:
    """It began where the others' logs do, at their very end, and was asked to wait for what follows (seed 1765)."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 1)
        system.kill(
            primary_name("shop")
        )  # what was written before its own reign the next one has not in memory
        await rows(database)
        await asyncio.sleep(120)  # by then nobody but cold storage has any of it
        lost = elsewhere(system)[0]
        system.lose_disk(system.actors[lost.follower].node.name)
        soon = 11.0  # before it is taken for gone, and replaced
        await until(lambda: lost not in core_of(system).members.everyone, soon)

    used(use)


def test_a_follower_that_was_replaced_and_came_back_is_replaced_again_once_it_is_gone_for_good() -> None:
    """The one that had taken its place before was taken for a newcomer that needs no other (seed 1765)."""

    async def use(system: System, driver: Driver) -> None:
        await insert(await prepared(driver, "shop"), 1)
        one, another = (member.follower for member in elsewhere(system)[:2])
        primary = primary_name("shop")
        await driver.around.call(primary, "replace_follower", one, "", seconds=60.0)
        await driver.around.call(primary, "replace_follower", another, one, seconds=60.0)
        system.power_off(system.actors[one].node.name)
        await until(lambda: one not in {member.follower for member in core_of(system).members.everyone})

    used(use)


@pytest.mark.parametrize("meanwhile", ["replaced", "replaced, asleep", "asleep", "replaced, deleted"])
def test_a_follower_that_was_away_keeps_no_log_that_nobody_trims(meanwhile: str) -> None:
    """All segments that came after it stayed, of all databases, until the disk was full."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 1)
        away = elsewhere(system)[0].follower
        node = system.actors[away].node.name
        system.power_off(node)
        while "replaced" in meanwhile and away in {
            member.follower for member in core_of(system).members.everyone
        }:
            assert await rows(database) == [1]
            await asyncio.sleep(1.0)
        if "asleep" in meanwhile:
            await until(lambda: primary_name("shop") not in system.actors)
        if "deleted" in meanwhile:
            await driver.around.call(REGISTRY, "delete", "shop")
            await asyncio.sleep(2 * limits.DELETED_SECONDS)
        system.power_on(node)
        await system.actors[away].up.wait()
        await until(lambda: system.actors[away].service._logs)
        journal = system.actors[away].service._logs.journal
        assert journal.oldest < journal.newest
        await until(lambda: journal.oldest == journal.newest)
        assert "deleted" in meanwhile or await rows(database) == [1]

    used(use, rest_seconds=3.0 if "asleep" in meanwhile else 0.0)


def test_a_wall_clock_that_is_wrong_moves_no_entry_in_time() -> None:
    """One write while it was an hour ahead, and for an hour "now" was the state before it."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        states: list[tuple[float, list[int]]] = []
        for number, hours in enumerate((0, 1, 0, -1, 0, 1, 0)):
            node = system.actors[primary_name("shop")].node
            node.wall_us = hours * 3_600_000_000
            if number > 3:  # the next reign begins with a wrong clock
                system.kill(primary_name("shop"))
            await insert(database, number)
            await asyncio.sleep(10)
            node.wall_us = 0
            states.append((system.machine.wall_us() / 1e6, await rows(database)))
            await asyncio.sleep(10)
        for when, there in states:
            past = await database.at(datetime.fromtimestamp(when, UTC))
            assert [
                int(str(row[0])) for row in await past.prepare("SELECT n FROM t ORDER BY n").raw()
            ] == there

    used(use)


@pytest.mark.parametrize("hours", [2, -2])
def test_a_clock_that_all_share_dates_entries_rightly_once_it_is_set_right(hours: int) -> None:
    """As after a start of the one machine that there is: a reign begins by the wrong clock, and goes on."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")

        def set_clocks(wrong_by: int) -> None:
            for node in system.nodes.values():
                node.wall_us = wrong_by * 3_600_000_000

        async def use() -> None:
            database = await prepared(driver, "shop")
            await insert(database, 0)
            await asyncio.sleep(30)
            states = [(system.machine.wall_us() / 1e6, [0])]
            await asyncio.sleep(30)
            set_clocks(hours)
            system.kill(primary_name("shop"))
            await insert(database, 1)
            set_clocks(0)
            await asyncio.sleep(30)
            for number in range(2, 6):
                await insert(database, number)
                await asyncio.sleep(10)
                states.append((system.machine.wall_us() / 1e6, await rows(database)))
                await asyncio.sleep(10)
            for when, there in [*states[1:], *(states[:1] if hours > 0 else [])]:
                past = await database.at(datetime.fromtimestamp(when, UTC))
                assert await rows(past) == there

        await driver.start(use())

    played(scenario)


def test_a_follower_that_hangs_holds_up_no_wake() -> None:
    async def use(system: System, driver: Driver) -> None:
        names = [f"db{number}" for number in range(8)]
        for name in names:
            await driver.entry(name)
        process = system.actors["follower:2"].process
        assert process is not None
        process.pause()
        others = [asyncio.create_task(driver.entry(f"new{number}")) for number in range(12)]
        await asyncio.sleep(0.5)  # they wait until it is known that one of their followers is silent
        began = system.loop.now
        await asyncio.gather(*(_wake(driver, name) for name in names))
        assert system.loop.now - began < 3.0, "it was waited for"
        assert not all(one.done() for one in others)
        await asyncio.gather(*others)

    used(use)


async def _wake(driver: Driver, name: str) -> None:
    await driver.around.call(REGISTRY, "wake", name)


def test_a_follower_that_hangs_holds_up_no_upload() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        for member in core_of(system).members.current[:2]:
            process = system.actors[member.follower].process
            assert process is not None
            process.pause()
        await insert(database, 1)
        async with asyncio.timeout(limits.CALL_SECONDS):
            assert (await database.span()).newest

    used(use)


def test_followers_that_go_as_the_registry_opens_end_no_process() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        prepare, tried = Catalogue.prepare, list[int]()

        async def without_quorum(self: Catalogue) -> None:
            tried.append(1)
            if len(tried) < 3:
                raise NoQuorum("_registry", 2, 3)
            await prepare(self)

        Catalogue.prepare = without_quorum  # type: ignore[method-assign]
        system.kill(REGISTRY)
        await until(lambda: len(tried) == 3)
        await prepared(driver, "other")
        await insert(database, 1)
        assert not system.crashes

    used(use)


def test_a_database_whose_followers_hang_holds_up_no_other_change() -> None:
    """The registry waited for them while nothing else could be changed: of each database in its turn."""

    async def use(system: System, driver: Driver) -> None:
        await prepared(driver, "shop")
        found = Enlistment.found

        async def hangs(self: Enlistment, entry: DatabaseEntry) -> None:
            await asyncio.sleep(1000 * (entry.name == "shop"))
            await found(self, entry)

        Enlistment.found = hangs  # type: ignore[method-assign]
        system.kill(REGISTRY)
        await system.actors[REGISTRY].up.wait()
        async with asyncio.timeout(30):
            await insert(await prepared(driver, "other"), 1)

    used(use)


def test_a_deletion_that_is_repeated_leaves_the_next_database_of_that_name_alone() -> None:
    async def use(system: System, driver: Driver) -> None:
        async def delete() -> None:
            with contextlib.suppress(DatabaseNotFound):
                await driver.around.call(REGISTRY, "delete", "shop", seconds=60.0)

        await insert(await prepared(driver, "shop"), 1)
        system.bucket.error = Unreachable("the bucket", "it is away")  # so that its last upload takes long
        first = asyncio.create_task(delete())
        await asyncio.sleep(15)
        second = asyncio.create_task(delete())
        await first
        following = await prepared(driver, "shop")
        for number in range(30):
            async with asyncio.timeout(5):
                await insert(following, number)
            await asyncio.sleep(0.5)
        await second

    used(use)


def test_cold_storage_that_has_lost_what_followers_have_not_any_more_goes_on_from_the_database_itself() -> (
    None
):
    """Nothing was uploaded for ever after, so that writes ended once much waited."""

    async def use(system: System, driver: Driver) -> None:
        limits.WAL_CHECKPOINT_BYTES = 1
        database = await prepared(driver, "shop")
        for number in range(3):
            await insert(database, number)
            await database.span()  # has it uploaded: a segment each
        await asyncio.sleep(limits.COLD_TRIM_SECONDS + 5)
        segments = [one for one in system.bucket.objects if f"{core_of(system).database}/log/" in one]
        del system.bucket.objects[sorted(segments)[-2]]
        system.kill(primary_name("shop"))
        await insert(database, 3)
        verified = await database.verify()
        assert verified.bookmark
        system.power_off(system.actors[primary_name("shop")].node.name)
        assert await rows(database) == [0, 1, 2, 3]

    used(use)


def test_one_database_that_lost_its_quorum_is_rebuilt_beside_others_that_go_on() -> None:
    """From cold storage, and from what the followers that are left have behind that."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")

        async def recover(*gone: str) -> RebuiltDatabase:
            found: RebuiltDatabase = await driver.around.call(REGISTRY, "recover", "shop", gone, seconds=60.0)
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
                give_up(system, one, core_of(system).database)
            silent = system.actors[followers[3]].node.name
            system.power_off(silent)
            with pytest.raises(NotAllowed, match=f"--gone {followers[3]}"):
                await recover()
            with pytest.raises(Unreachable, match="it is away"):
                await recover(followers[3])
            system.bucket.error = None
            rebuilt = (await recover(followers[3])).rebuilt
            assert rebuilt.bookmark >= session.bookmark  # one more if the primary was changing members
            system.kill(REGISTRY)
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


def test_what_a_rebuilt_database_has_lost_is_refused_and_shown_by_no_copy() -> None:
    """Copies of the primary and its replicas had more than cold storage and the followers that are left."""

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
            give_up(system, one, core_of(system).database)
        system.power_off(system.actors[followers[3]].node.name)
        system.bucket.error = None
        rebuilt: RebuiltDatabase = await driver.around.call(
            REGISTRY, "recover", "shop", followers[3:], seconds=60.0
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


async def uploaded(database: AsyncDatabase, numbers: Iterable[int]) -> None:
    """Writes these, each in an object of its own."""
    for number in numbers:
        await insert(database, number)
        await database.span()


def test_nothing_older_passes_for_the_newest_state_while_cold_storage_misses_a_part() -> None:
    """What came after a missing object was given up without a word, also when that was there again."""

    async def use(system: System, driver: Driver) -> None:
        databases = {name: await prepared(driver, name) for name in ("shop", "deleted", "lost")}
        ids = {name: core_of(system, name).database for name in databases}
        for database in databases.values():
            await uploaded(database, range(5))
        call = partial(driver.around.call, REGISTRY, seconds=90.0)
        await call("delete", "deleted")
        await asyncio.sleep(2 * limits.COLD_TRIM_SECONDS + 5)  # else followers have it, too
        await uploaded(databases["lost"], [5])
        missing: dict[str, Any] = {}
        for one in ids.values():
            middle = sorted(name for name in system.bucket.objects if f"{one}/log/" in name)[3]
            missing[middle] = system.bucket.objects.pop(middle)
        await asyncio.sleep(5)
        just_now = datetime.fromtimestamp(machine.wall() - 2, UTC)
        for one in core_of(system, "lost").members.current[:3]:
            give_up(system, one.follower, ids["lost"])
        for work in (
            databases["shop"].restore(just_now), call("undelete", "deleted"), call("recover", "lost", ()),
        ):  # fmt: skip
            with pytest.raises(Corrupt, match="missing or corrupt"):
                await work
        assert await rows(databases["shop"]) == [*range(5)]
        system.bucket.objects.update(missing)
        await call("undelete", "deleted")
        await call("recover", "lost", ())
        for name, count in (("shop", 5), ("deleted", 5), ("lost", 6)):
            assert await rows(await driver.connect(name)) == [*range(count)], name

    used(use)


def test_what_a_failed_rescue_has_left_does_not_take_the_place_of_what_was_acknowledged_since() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await uploaded(database, [0])
        registry, own = system.actors[REGISTRY].service._rebuilding, core_of(system).database
        entry: DatabaseEntry = await driver.around.call(REGISTRY, "lookup", "shop")
        aside = registry._archive(own)
        held = aside.held()
        stale = EntryWriter(1, held.newest.bookmark, held.newest.time_us, lambda: held.newest.time_us)
        aside.upload(held.newest.bookmark, [stale.empty().source])  # to nobody but one follower, long ago
        system.bucket.error = Unreachable("the bucket", "it is away")
        await insert_many(database, range(1, 4))
        for one in core_of(system).members.current[:3]:
            give_up(system, one.follower, own)
        system.bucket.error = None
        found = await registry.decide(entry, await system.actors[REGISTRY].service._present(), ())
        assert Bookmark.parse(found.bookmark).sequence == held.newest.bookmark.sequence + 3

    used(use)


def test_a_silent_follower_is_waited_for_which_may_alone_have_what_was_acknowledged() -> None:
    """The others that were left had less, and cold storage, too: the rest was given up without a word."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await uploaded(database, [0])
        spare = [one.follower for one in elsewhere(system) if system.actors[one.follower].node.name]
        behind, longer = [
            one for one in spare if system.actors[one].node is not system.actors[REGISTRY].node
        ][:2]
        own, everyone = core_of(system).database, [one.follower for one in core_of(system).members.current]
        system.power_off(system.actors[behind].node.name)
        system.bucket.error = Unreachable("the bucket", "it is away")
        await insert_many(database, range(1, 9))
        for one in {*everyone} - {behind, longer}:
            give_up(system, one, own)
        system.power_off(system.actors[longer].node.name)
        system.kill(primary_name("shop"))
        system.power_on(system.actors[behind].node.name)
        await asyncio.sleep(3)
        system.bucket.error = None
        recover = partial(driver.around.call, REGISTRY, "recover", "shop", (), seconds=90.0)
        with pytest.raises(NotAllowed, match=rf"do not respond \({longer}\)"):
            await recover()
        system.power_on(system.actors[longer].node.name)
        await asyncio.sleep(5)
        await recover()
        assert await rows(database) == [*range(9)]

    used(use)


def test_a_wrong_clock_at_a_deletion_brings_back_and_removes_nothing_wrong() -> None:
    async def use(system: System, driver: Driver) -> None:
        await system.actors[REGISTRY].up.wait()
        node, call = system.actors[REGISTRY].node, partial(driver.around.call, REGISTRY, seconds=90.0)
        for number, days in enumerate((40, -40)):
            database = await prepared(driver, "shop")
            await insert(database, number)
            node.wall_us = days * 86_400_000_000
            await call("delete", "shop")
            node.wall_us = 0
            await asyncio.sleep(60)
        await system.actors[REGISTRY].service._cold_removal.look()
        await call("undelete", "shop")
        assert await rows(await driver.connect("shop")) == [1]

    used(use)


@pytest.mark.parametrize("rest_seconds", [0.0, 5.0])
def test_what_is_acknowledged_while_a_deletion_waits_for_other_changes_comes_back(
    rest_seconds: float,
) -> None:
    """The primary was told that it would be ended, waited for that in vain, and went on."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        databases, call = system.actors[REGISTRY].service._databases, partial(driver.around.call, REGISTRY)
        settled = asyncio.Event()
        system.actors[primary_name("shop")].service._await_end = settled.set
        delete = partial(call, "delete", "shop", seconds=180.0)
        deleting = None if rest_seconds else asyncio.create_task(delete())
        await settled.wait()
        async with databases._one_change:
            system.kill(primary_name("shop"))  # as it would do by itself
            await asyncio.sleep(limits.SETTLED_SECONDS + 2)
            await insert_many(database, range(20))
        await asyncio.sleep(1)
        await (deleting or delete())
        await call("undelete", "shop", seconds=90.0)
        assert await rows(await driver.connect("shop")) == [*range(20)]

    used(use, rest_seconds=rest_seconds)


def test_a_database_that_sleeps_is_woken_while_the_routing_actor_hangs() -> None:
    """Routers learnt from there alone who serves it, though the registry had just told them (seed 232)."""

    async def scenario(system: System) -> None:
        system.settings = msgspec.structs.replace(system.settings, hibernate_seconds=3.0)
        driver = system.driver("client", "enam")

        async def use() -> None:
            database = await prepared(driver, "shop")
            await insert(database, 1)
            async with asyncio.timeout(60):
                while primary_name("shop") in system.actors:
                    await asyncio.sleep(0.5)
            await asyncio.sleep(5)
            routing = system.actors[ROUTING].process
            assert routing
            routing.pause()
            await database.prepare("INSERT INTO t VALUES (2)").run(timeout=5)
            assert await rows(database) == [1, 2]

        await driver.start(use())

    played(scenario)


def test_a_database_that_fell_asleep_while_the_routing_actor_was_gone_is_woken_at_once() -> None:
    """Its driver went on asking the primary that it knew, for as long as one may be silent (seed 1000465)."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        while primary_name("shop") in system.actors:
            system.kill(ROUTING)
            await asyncio.sleep(0.05)
        began = system.loop.time()
        writing = asyncio.create_task(insert(database, 2))
        while not writing.done():
            system.kill(ROUTING)
            await asyncio.sleep(0.05)
        await writing
        assert system.loop.time() - began < limits.MISSED_SECONDS
        assert await rows(database) == [2]

    used(use, rest_seconds=3.0)


def give_up(system: System, follower: str, database: str) -> None:
    """As if this follower had found that database's log damaged."""
    service = system.actors[follower].service
    assert isinstance(service, Follower)
    logs = service._logs  # pyright: ignore[reportPrivateUsage]
    assert logs
    log = logs._logs[database]  # pyright: ignore[reportPrivateUsage]
    logs._carry_out(log, log._give_up())  # pyright: ignore[reportPrivateUsage]


@pytest.mark.parametrize("dies", [False, True])
def test_what_was_deleted_is_gone_and_the_next_of_its_name_is_served(dies: bool) -> None:
    """Its actors went on under their names if nobody heard of the deletion, or if the registry died after it."""

    async def scenario(system: System) -> None:
        await system.actors[REGISTRY].up.wait()
        registry = system.actors[REGISTRY].service
        assert isinstance(registry, Registry)
        await registry.ready()
        delete = registry._catalogue.delete  # pyright: ignore[reportPrivateUsage]

        async def unheard(*arguments: Any) -> None:
            await delete(*arguments)
            if dies:
                system.kill(REGISTRY)
            raise OutcomeUnknown("the catalogue", "its answer was lost")

        registry._catalogue.delete = unheard  # type: ignore[assignment,method-assign]  # pyright: ignore[reportPrivateUsage]
        driver = system.driver("client", "enam")

        async def use() -> None:
            await insert(await prepared(driver, "shop"), 1)
            old = core_of(system).database
            with pytest.raises(Unreachable if dies else OutcomeUnknown):
                await driver.around.call(REGISTRY, "delete", "shop")
            async with asyncio.timeout(30):
                assert await rows(await prepared(driver, "shop")) == []

            async with asyncio.timeout(30):
                while any(
                    actor.service.config.database_id == old
                    for name, actor in system.actors.items()
                    if name.startswith(("primary:", "replica:")) and actor.service
                ):
                    await asyncio.sleep(0.1)

        await driver.start(use())

    played(scenario)


def test_a_follower_s_memory_has_a_bound_where_nothing_is_trimmed_and_others_still_learn_all_from_it() -> (
    None
):
    """It kept in memory where each piece is, for ever: 45 GB a day at a thousand writes a second."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")

        def logs(follower: str) -> StoredLogs:
            service = system.actors[follower].service
            assert isinstance(service, Follower)
            assert service._logs  # pyright: ignore[reportPrivateUsage]
            return service._logs  # pyright: ignore[reportPrivateUsage]

        async def use() -> None:
            system.bucket.error = NotAllowed("Writing to the bucket", "Renew the credentials.")
            database = await prepared(driver, "shop")
            for number in range(250):
                await insert(database, number)
            core = core_of(system)
            name, followers = core.database, [one.follower for one in core.members.current]
            system.kill(primary_name("shop"))  # the next one has no more than the end of the log in memory
            await asyncio.sleep(5)
            for number, follower in enumerate(followers[:3], 250):
                system.lose_disk(system.actors[follower].node.name)
                await insert(database, number)
                await asyncio.sleep(60)
            held = [logs(follower)._logs[name] for follower in followers]  # pyright: ignore[reportPrivateUsage]
            assert {(one.base.sequence, one.index.tail) for one in held} == {(0, held[-1].index.tail)}
            assert held[-1].index.tail.sequence > 250
            assert all(len(one.index.pieces) < 50 for one in held[3:])

        await driver.start(use())

    played(scenario)


def test_a_database_that_is_just_being_made_is_not_taken_for_lost() -> None:
    """While its log is founded, follower after follower, most of them know nothing of it yet."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")
        rebuilt: list[str] = []

        async def recover(name: str, delay: float) -> None:
            await asyncio.sleep(delay)
            with contextlib.suppress(Error):
                await driver.around.call(REGISTRY, "recover", name, seconds=60.0)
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


def test_a_database_whose_making_was_cut_before_it_had_a_log_is_not_taken_for_lost() -> None:
    async def use(system: System, driver: Driver) -> None:
        await system.actors[REGISTRY].up.wait()
        registry: Any = system.actors[REGISTRY].service

        async def cut(_: DatabaseEntry) -> None:
            system.kill(REGISTRY)

        registry._enlistment.found = cut
        with contextlib.suppress(Error):
            await driver.around.call(REGISTRY, "create", "shop", "enam", "", "auto")
        await until(lambda: system.actors[REGISTRY].service not in (None, registry))
        with pytest.raises(NotAllowed, match="so the database needs no recovery"):
            await driver.around.call(REGISTRY, "recover", "shop", (), seconds=60.0)
        database = await prepared(driver, "shop")
        await insert(database, 1)
        assert await rows(database) == [1]

    used(use)


def test_a_log_whose_end_is_lost_before_anybody_else_has_it_opens_without_that_end() -> None:
    """The reign that had taken it over waited for it, for ever if it was the registry's."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 1)
        alone, *others = elsewhere(system)
        paused = [one.process for one in map(system.actors.get, (m.follower for m in others)) if one]
        here = {one.follower for one in core_of(system).members.current} - {
            m.follower for m in (alone, *others)
        }
        paused += [system.actors[name].process for name in here]
        for process in paused:
            assert process is not None
            process.pause()
        large = database.prepare("INSERT INTO t VALUES (zeroblob(9000000))")
        lost = asyncio.create_task(large.run(timeout=5.0))
        await asyncio.sleep(0.5)
        system.kill(primary_name("shop"))
        for process in paused[:2]:
            assert process is not None
            process.resume()
        await until(lambda: core_of(system) and core_of(system).phase is Phase.CONFIRMING)
        system.power_off(system.actors[alone.follower].node.name)
        for process in paused[2:]:
            assert process is not None
            process.resume()
        began = system.loop.now
        await asyncio.gather(lost, return_exceptions=True)
        assert 1 in await rows(database)
        assert system.loop.now - began < 20

    used(use)


def test_queries_that_are_read_while_they_wait_for_the_thread_wait_for_a_quorum_once() -> None:
    """Twice, and there would be more at the gate than it holds, which ends the primary."""

    async def scenario(system: System) -> None:
        limits.WAITING_QUERIES, limits.LONG_READ_SECONDS = 15, 0.004
        driver = system.driver("client", "enam")

        async def use() -> None:
            database = await prepared(driver, "shop")
            system.actors[primary_name("shop")].node.slow = 0.2

            async def read() -> None:
                for _ in range(60):
                    await rows(database)

            await asyncio.gather(insert_many(database, range(30)), *(read() for _ in range(14)))
            assert not system.crashes

        await driver.start(use())

    played(scenario)


def test_a_checkpoint_that_failed_is_tried_again_though_nobody_writes() -> None:
    """Else a disk that has no room for a larger WAL would take nothing any more."""

    async def use(system: System, driver: Driver) -> None:
        limits.WAL_CHECKPOINT_BYTES = 64 << 10
        database, checkpoint, sizes = await prepared(driver, "shop"), PrimaryFile.checkpoint, list[int]()

        def tried(self: PrimaryFile, confirmed: Bookmark) -> int:
            if not sizes:
                sizes.append(-1)
                raise StorageFull(str(self.database), "once")
            sizes.append(checkpoint(self, confirmed))
            return sizes[-1]

        PrimaryFile.checkpoint = tried  # type: ignore[method-assign]
        for number in range(40):
            await insert(database, number)
            if sizes:
                break
        await asyncio.sleep(2 * limits.FULL_RETRY_SECONDS)
        assert sizes == [-1, 0]

    used(use)


def test_a_commit_that_is_under_way_is_not_taken_for_a_lost_one() -> None:
    """One turn fails while the thread is already about to hand on what the next one has committed."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await database.exec("CREATE TABLE u (n UNIQUE)")
        add = database.prepare("INSERT INTO u VALUES (?)")
        await add.bind(0).run()
        limits.TOGETHER_QUERIES = 2
        limits.AWAY_SECONDS = 0.0  # nothing runs on the loop
        commit = WalReader.commit

        def slow(self: WalReader, frames: int) -> Commit:
            machine.here.sleep(0.05)
            return commit(self, frames)

        WalReader.commit = slow  # type: ignore[method-assign]
        told = await asyncio.gather(*(add.bind(n).run() for n in (0, 1, 2, 3)), return_exceptions=True)
        assert [type(one) for one in told if isinstance(one, Exception)] == [ConstraintError]
        assert not system.crashes
        assert await database.prepare("SELECT n FROM u ORDER BY n").raw() == [[0], [1], [2], [3]]

    used(use)


def test_a_transaction_larger_than_a_replica_s_wal_may_be_costs_no_copy() -> None:
    """That bound is for readers who keep a WAL from being emptied. Nobody reads here."""

    async def use(system: System, driver: Driver) -> None:
        limits.REPLICA_WAL_BYTES, limits.WAL_CHECKPOINT_BYTES = 64 << 10, 16 << 10
        database = await prepared(driver, "shop")
        await database.exec("CREATE TABLE large (a)")
        add = database.prepare("INSERT INTO large VALUES (zeroblob(40000))")
        await database.batch([add] * 10)
        await database.batch([add] * 10)
        await asyncio.sleep(10)
        assert not system.crashes

    used(use)


def test_a_store_that_hangs_takes_one_thread_of_a_follower(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are few, and also read the log for whoever takes over."""

    async def scenario(system: System) -> None:
        driver, looks = system.driver("client", "enam"), list[str]()

        def hangs(*_: object) -> None:
            process = running.get()
            looks.append(process.name if process else "")
            machine.here.sleep(10_000)

        async def use() -> None:
            databases = [await prepared(driver, name) for name in ("shop", "stock", "staff")]
            await asyncio.sleep(2 * limits.COLD_TRIM_SECONDS)
            monkeypatch.setattr("raylite.actors.follower.follower.open_archive", hangs)
            for number in range(10):
                for database in databases:
                    await insert(database, number)
                await asyncio.sleep(limits.COLD_TRIM_SECONDS)
            assert sorted(looks) == sorted(set(looks))
            assert len(looks) >= 5

        await driver.start(use())

    played(scenario)


def test_a_handle_of_a_deleted_database_takes_no_other_one_back_in_time() -> None:
    async def use(system: System, driver: Driver) -> None:
        former = await prepared(driver, "shop")
        await driver.around.call(REGISTRY, "delete", "shop")
        database = await prepared(driver, "shop")
        await insert(database, 0)
        await asyncio.sleep(5)
        between = datetime.fromtimestamp(machine.wall(), UTC)
        await asyncio.sleep(5)
        await insert(database, 1)
        for change in (former.restore(between), former.fork("copy"), former.span(), former.verify()):
            with pytest.raises(DatabaseNotFound):
                await change
        assert await rows(database) == [0, 1]

    used(use)


def test_no_count_of_a_table_runs_on_the_loop_that_keeps_the_lease() -> None:
    """SQLite counts in one step. The text had been quick when the table was small, and nothing could stop it."""

    async def use(system: System, driver: Driver) -> None:
        database, run_here, here = await prepared(driver, "shop"), DatabaseThread.run_here, list[object]()

        def watched(self: DatabaseThread, job: Any) -> Any:
            here.append(job)
            return run_here(self, job)

        limits.QUICK_MS = 1e6
        DatabaseThread.run_here = watched  # type: ignore[method-assign]
        for sql, runs_here in (("SELECT n FROM t", True), ("SELECT count(*) FROM t", False)):
            here.clear()
            for _ in range(3):
                await database.prepare(sql).all()
                await asyncio.sleep(1)
            assert bool(here) == runs_here, sql

    used(use)


def test_long_reads_have_connections_of_their_own_unless_they_write_and_wait_while_the_wal_is_large() -> None:
    """SQLite begins a new WAL only when nobody reads; and what has to write there is run twice."""

    async def use(system: System, driver: Driver) -> None:
        database, read, texts = await prepared(driver, "shop"), LongReads.read, list[str]()
        await insert(database, 0)

        def watched(self: LongReads, query: Query, deadline: float, text: str = "") -> asyncio.Future[Found]:
            texts.append(query.statements[0].sql)
            return read(self, query, deadline, text)

        LongReads.read = watched  # type: ignore[method-assign]
        limits.LONG_READ_SECONDS, limits.QUICK_MS = -1.0, 0.0  # every read takes too long
        count = "SELECT count(*) FROM t"
        for _ in range(3):
            assert await database.prepare(count).raw() == [[1]]
        assert texts == [count] * 3
        last = await database.prepare("SELECT last_insert_rowid() AS id FROM t").all()
        assert (last.results, last.meta.last_row_id) == ([{"id": 1}], 1), "as where the row was inserted"
        assert len(texts) == 4
        pause, limits.WAL_PAUSE_BYTES = limits.WAL_PAUSE_BYTES, 0
        reading = asyncio.create_task(database.prepare(count).raw())
        await asyncio.sleep(limits.QUERY_SECONDS / 4)
        assert len(texts) == 4
        limits.WAL_PAUSE_BYTES = pause
        assert await reading == [[1]]
        assert len(texts) == 5
        texts.clear()
        both = "SELECT max(n) FROM t", "INSERT INTO t VALUES (1)"
        for _ in range(3):
            await database.batch([database.prepare(text) for text in both])
        assert texts == [both[0]]
        assert await rows(database) == [0, 1, 1, 1]

    used(use)
