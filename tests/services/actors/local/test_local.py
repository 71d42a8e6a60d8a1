"""A system in one process, and the fixture for tests of those who use it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.support.local_system import short_quorum_wait
from tests.support.local_world import World

import raylite
from raylite.actors.local.system import LOCAL_NODE_ID, LocalSystem
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.client import lifecycle
from raylite.client.handles import open_database_handle
from raylite.client.runtime import Runtime
from raylite.protocol import limits
from raylite.protocol.errors import (
    DatabaseExists,
    DatabaseNotFound,
    Error,
    NotAllowed,
    ParameterError,
    Unreachable,
)
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, UndeleteDatabase
from raylite.protocol.system import primary_actor_name
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.registry import GetOrCreateDatabase, LookUp

TEST = """
import pytest
import raylite
from raylite import dbapi


@pytest.mark.parametrize("number", range(5))
def test_it(raylite_db, number):
    raylite_db.exec("CREATE TABLE t (n INTEGER)")
    with raylite_db.transaction() as tx:
        tx.prepare("INSERT INTO t VALUES (?)").bind(number).run()
    assert raylite.connect(raylite_db.name).with_session().prepare("SELECT n FROM t").first("n") == number
    with dbapi.connect(raylite_db.name) as connection:
        assert connection.execute("SELECT n FROM t").fetchall() == [(number,)]
    if number == 2:
        raylite.shutdown()  # as a script may that is tested
"""
PROGRAM = """
import asyncio, sys, threading
import raylite

async def use():
    database = await raylite.connect_async("shop")  # on a loop of its own
    return await database.prepare("SELECT count(*) AS n FROM t").first("n")

with raylite.local(sys.argv[1]):
    database = raylite.connect("shop", create=True)
    database.exec("CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES (1)")
    print(asyncio.run(use()), database.fork(f"copy-{sys.argv[2]}").info().name)
    try:
        raylite.local()
    except raylite.Error as error:
        print(type(error).__name__)
print([thread.name for thread in threading.enumerate() if thread.name.startswith("shop")])
"""
FUNCTIONS = """
import sys
from pathlib import Path
import raylite

with raylite.local():
    shop = raylite.connect("shop", create=True)
    shop.exec("CREATE TABLE t (a, b AS (reverse(a)), CHECK (length(md5(a)) = 32)); CREATE INDEX i ON t (md5(a))")
    shop.exec("INSERT INTO t VALUES ('abc')")
    copies = [shop.fork("fork")]
    for kind in ("sql", "db"):
        path = shop.export(Path(sys.argv[1]) / f"shop.{kind}").path
        copies.append(raylite.connect(kind, create=True))
        copies[-1].import_file(path)
    for one in copies:
        one.prepare("INSERT INTO t VALUES ('xyz')").run()
        print(one.prepare("SELECT b FROM t WHERE md5(a) = md5('abc')").raw(), one.verify().problems)
"""


@pytest.mark.slow
def test_a_schema_with_functions_goes_wherever_a_database_does(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FUNCTIONS, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout.splitlines() == ["[['cba']] ()"] * 3, done.stdout + done.stderr


@pytest.mark.slow
def test_a_test_has_a_database_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "test_mine.py").write_text(TEST)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "pytest_raylite", str(tmp_path)]
    alone = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # it may be installed, or not
    done = subprocess.run(
        command, cwd=tmp_path, env=alone, capture_output=True, text=True, timeout=100, check=False
    )
    assert "5 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.slow
def test_its_files_stay_where_a_program_says_so(tmp_path: Path) -> None:
    for number in (1, 2):
        command = [sys.executable, "-c", PROGRAM, str(tmp_path), str(number)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
        assert done.stdout.splitlines() == [f"{number} copy-{number}", "NotAllowed", "[]"], done.stderr


@pytest.mark.slow
def test_an_actor_that_fails_begins_anew_unless_the_system_ends(tmp_path: Path) -> None:
    async def use() -> None:
        system = LocalSystem(tmp_path)
        settings = await system.start()
        surroundings = PeerActorClient(system.call_top_level_actor)
        runtime = Runtime(
            msgspec.structs.replace(settings, data_dir=str(tmp_path / "elsewhere")), peers=surroundings
        )
        entry = await surroundings.registry.perform(GetOrCreateDatabase("shop", near=LOCAL_NODE_ID))
        database = open_database_handle(runtime, entry, LOCAL_NODE_ID)
        await database.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
        system._actors_by_name[primary_actor_name("shop")].environment.crash_and_restart_actor(
            RuntimeError("a fault")
        )
        await database.prepare("INSERT INTO t VALUES (2)").run()
        assert await database.prepare("SELECT n FROM t").raw() == [[1], [2]]
        await runtime.close()
        system._actors_by_name[primary_actor_name("shop")].environment.crash_and_restart_actor(
            RuntimeError("another one")
        )
        await system.stop()
        assert not system.process_names

    asyncio.run(use())


def run(directory: Path, case: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        system = LocalSystem(directory)
        world = World(system, await system.start(), directory / "elsewhere")
        await case(world)
        await world.runtime.close()
        await system.stop()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("refusals", [2, 1000])
def test_fork_waits_briefly_for_a_quorum(tmp_path, monkeypatch, refusals):
    async def case(world):
        database = open_database_handle(
            world.runtime, await world.ask(GetOrCreateDatabase("shop", near=LOCAL_NODE_ID)), LOCAL_NODE_ID
        )
        await database.exec("CREATE TABLE t AS SELECT 7 AS n")
        call, attempts = world.surroundings.call, itertools.count()

        async def refusing(actor, method, *arguments, **options):
            if method == "fork" and next(attempts) < refusals:
                raise raylite.errors.NoQuorum("shop", 0, 3)
            return await call(actor, method, *arguments, **options)

        monkeypatch.setattr(world.surroundings, "call", refusing)
        if refusals == 2:
            assert await (await database.fork("copy")).prepare("SELECT n FROM t").first("n") == 7
        else:
            with short_quorum_wait(), pytest.raises(raylite.errors.NoQuorum):
                await database.fork("copy")

    run(tmp_path, case)


@pytest.mark.slow
def test_a_fork_of_now_opens_though_its_first_answer_was_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By the second attempt others had written: cold storage had two beginnings of one fork, and one was taken."""

    def refuse(*_: object) -> None:
        raise Unreachable("the fork's node", "it is another one")

    async def case(world: World) -> None:
        database = open_database_handle(
            world.runtime, await world.ask(GetOrCreateDatabase("shop", near=LOCAL_NODE_ID)), LOCAL_NODE_ID
        )
        await database.exec("CREATE TABLE t (n)")
        call, numbers = world.surroundings.call, itertools.count()

        async def lossy(actor: str, method: str, *arguments: object, **options: Any) -> Any:
            found = await call(actor, method, *arguments, **options)
            if method == "fork" and (number := next(numbers)) % 2 == 0:
                await database.prepare("INSERT INTO t VALUES (?)").bind(number).run()
                raise Unreachable(actor, "its process has ended")
            return found

        monkeypatch.setattr(world.surroundings, "call", lossy)
        for number in range(4):
            fork = await database.fork(f"copy-{number}")
            found = await fork.prepare("SELECT count(*) AS n FROM t").first("n", timeout=10.0)
            assert found == number + 1

    monkeypatch.setattr(DatabaseFileGeneration, "prepopulate_with_database_file", refuse)
    run(tmp_path, case)


@pytest.mark.slow
def test_a_restore_that_cannot_begin_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def case(world: World) -> None:
        database = open_database_handle(
            world.runtime, await world.ask(GetOrCreateDatabase("shop", near=LOCAL_NODE_ID)), LOCAL_NODE_ID
        )
        await database.exec("CREATE TABLE t (n)")
        span = await database.span()
        now = span.newest_us / 1e6
        for never in (now * 1e6, now + 1e6, -1e15):
            with pytest.raises(ParameterError, match=r"in the future|neither a bookmark"):
                await database.restore(never)
        cold, away = world.runtime.settings.cold, str(tmp_path / "away")
        os.rename(cold, away)
        await database.exec("INSERT INTO t VALUES (1)")
        with monkeypatch.context() as patch:  # the next restore must outlast the uploader's backoff
            patch.setattr(limits, "COLD_FLUSH_TIMEOUT_SECONDS", 2.0)
            with pytest.raises(Unreachable, match="cold storage"):
                await database.restore(span.newest)
        os.rename(away, cold)
        await database.restore(span.newest)
        assert await database.prepare("SELECT n FROM t").raw() == []

    run(tmp_path, case)


@pytest.mark.slow
def test_a_deleted_database_leaves_no_connection_open(tmp_path: Path) -> None:
    """In one process, which does not end with its actors."""

    async def case(world: World) -> None:
        counts = list[int]()
        for number in range(4):
            database = open_database_handle(
                world.runtime,
                await world.ask(GetOrCreateDatabase(f"x{number}", near=LOCAL_NODE_ID)),
                LOCAL_NODE_ID,
            )
            await database.exec("CREATE TABLE t (n)")
            await world.ask(DeleteDatabase(database=f"x{number}"))
            await asyncio.sleep(0.2)
            counts.append(len(os.listdir("/proc/self/fd")))
        assert counts[-1] - counts[0] < 15, counts

    run(tmp_path, case)


@pytest.mark.slow
def test_a_deleted_database_comes_back_with_all_that_it_had(tmp_path: Path) -> None:
    """Also with what was written, and imported, until the moment of its deletion."""

    async def case(world: World) -> None:
        ask, rows, acknowledged = world.ask, world.rows, set[int]()
        shop = await ask(GetOrCreateDatabase("shop", near=LOCAL_NODE_ID))
        database = open_database_handle(world.runtime, shop, LOCAL_NODE_ID)
        await database.exec("CREATE TABLE t (n)")

        async def write(numbers: Iterable[int]) -> None:
            with contextlib.suppress(Error):
                for number in numbers:
                    await database.prepare("INSERT INTO t VALUES (?)").bind(number).run()
                    acknowledged.add(number)

        async def insert_file(number: int) -> None:
            slow = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c WHERE x < 60000)"
            path = tmp_path / f"{number}.sql"
            path.write_text(f"INSERT INTO t SELECT {number} FROM ({slow} SELECT max(x) FROM c);")
            with contextlib.suppress(Error):
                await database.import_file(path)
                acknowledged.add(number)

        writers = [asyncio.create_task(write(itertools.count(start, 2))) for start in (0, 1)]
        await asyncio.sleep(0.5)
        writers += [asyncio.create_task(insert_file(-number)) for number in range(1, 13)]
        while len(acknowledged) <= 50:
            await asyncio.sleep(0.01)
        await ask(DeleteDatabase(database="shop"))
        await asyncio.gather(*writers)
        with pytest.raises(DatabaseNotFound):
            await ask(LookUp(shop.database_id))
        back = await ask(UndeleteDatabase(database="shop"))
        kept = await rows(back)
        assert (back.name, acknowledged - kept) == ("shop", set())
        assert (await ask(LookUp(shop.database_id))).database_id == back.database_id != shop.database_id
        assert (await ask(UndeleteDatabase(database=shop.database_id))).database_id == back.database_id, (
            "it is there"
        )

        await ask(DeleteDatabase(database="shop"))
        assert (await rows(await ask(UndeleteDatabase(database=shop.database_id)))) == kept, (
            "by the id that it had first"
        )
        back = await ask(LookUp(shop.database_id))
        await ask(DeleteDatabase(database="shop"))
        await ask(CreateDatabase("shop", near=LOCAL_NODE_ID))
        with pytest.raises(DatabaseExists):
            await ask(UndeleteDatabase(database=back.database_id))
        old = await ask(UndeleteDatabase("old", database=back.database_id))
        assert (old.name, await rows(old)) == ("old", kept)
        with pytest.raises(NotAllowed, match="using undelete to rename database 'old'"):
            await ask(UndeleteDatabase("other", database=old.database_id))
        with pytest.raises(DatabaseNotFound):
            await ask(UndeleteDatabase(database="never"))
        await ask(CreateDatabase("empty", near=LOCAL_NODE_ID))
        await ask(DeleteDatabase(database="empty"))
        with pytest.raises(NotAllowed, match="which has no data in cold storage"):
            await ask(UndeleteDatabase(database="empty"))

    run(tmp_path, case)


@pytest.mark.slow
def test_a_database_whose_deletion_fails_answers_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> None:
        raise Unreachable("the catalogue", "it has no quorum")

    async def case(world: World) -> None:
        shop = await world.ask(GetOrCreateDatabase("shop", near=LOCAL_NODE_ID))
        database = open_database_handle(world.runtime, shop, LOCAL_NODE_ID)
        await database.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
        with monkeypatch.context() as patched:
            patched.setattr(Catalogue, "delete", refuse)
            with pytest.raises(Unreachable):
                await world.ask(DeleteDatabase(database="shop"))
        async with asyncio.timeout(limits.RESTART_AFTER_QUIESCE_SECONDS / 2):
            assert await world.rows(shop) == {1}

    run(tmp_path, case)


@pytest.mark.slow
def test_a_program_may_end_without_leaving_it() -> None:
    program = "import raylite; raylite.local(); print(raylite.connect('x', create=True).name)"
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "x\n", "")


OUTLIVING = """
import asyncio, threading, time
import raylite

async def count():
    database = await raylite.connect_async("late")
    return await database.prepare("SELECT count(*) AS n FROM t").first("n")

def work():
    threading.main_thread().join()
    time.sleep(0.2)  # the exit hooks of `threading` have run by now
    early.prepare("INSERT INTO t VALUES (1)").run()
    late = raylite.connect("late", create=True)
    late.exec("CREATE TABLE t (n); INSERT INTO t VALUES (zeroblob(3000000))")
    late.fork("copy")  # reads from cold storage
    print(asyncio.run(count()), late.with_session().prepare("SELECT count(*) FROM t").raw())

raylite.local()
early = raylite.connect("early", create=True)
early.exec("CREATE TABLE t (n)")
threading.Thread(target=work).start()
"""


@pytest.mark.slow
def test_threads_can_query_after_the_main_thread_returns(tmp_path: Path) -> None:
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-c", OUTLIVING],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "1 [[1]]\n", "")
    assert not list(tmp_path.glob("raylite-*")), "the shutdown at exit removes the temporary directory"


@pytest.mark.slow
def test_settings_apply_and_are_stored(tmp_path: Path) -> None:
    with raylite.local(tmp_path, settings={"query_seconds": 7}):
        assert asyncio.run(raylite.connect_async("shop", create=True)).seconds == 7
        raylite.init(settings=raylite.Config(query_seconds=7))
        with pytest.raises(NotAllowed, match="query_seconds from 7 to 8"):
            raylite.init(settings={"query_seconds": 8})
    with raylite.local(tmp_path, settings={"result_rows": 5}):
        assert lifecycle.settings().config == raylite.Config(query_seconds=7, result_rows=5)


@pytest.mark.parametrize("start", [raylite.init, raylite.local])
def test_invalid_settings_start_nothing(tmp_path: Path, start: Callable[..., object]) -> None:
    with pytest.raises(ParameterError, match="not a setting"):
        start(data_dir=tmp_path, settings={"query_secs": 7})
    assert not list(tmp_path.iterdir())
