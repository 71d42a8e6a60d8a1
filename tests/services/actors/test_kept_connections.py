"""After any change, each kept connection gives the rows, errors and plans that a new connection gives.

The order of the queries is random, because one statement that reloads the schema can hide a fault from the next.
"""

import asyncio
import os
import secrets
from contextlib import asynccontextmanager, closing
from functools import partial
from random import Random

import apsw
import pytest
from msgspec.structs import replace
from tests.support.cold_system import ColdSystem
from tests.support.driver import PRIMARY, Driver

import raylite
from raylite.actors.features.extensions import READ_CONNECTION_EXTENSIONS
from raylite.actors.replica.in_process import InProcessReplica
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.directory import DATABASE_FILE_NAME
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error, StatementError
from raylite.protocol.query import LongPollOptions, Mode, Query, Statement

REPLICA = "replica:shop:weur"
SECONDS = 30.0
VIEW = "CREATE VIEW v AS WITH r (n) AS (VALUES ({0})) SELECT n FROM r"
# The two indexes return the rows in opposite orders, so the rows show which plan has run.
SCHEMA = f"""
    CREATE TABLE t (id INTEGER PRIMARY KEY, a, b, x, y);
    CREATE INDEX ia ON t (a, x);
    CREATE INDEX ib ON t (b, y);
    INSERT INTO t VALUES (1, 0, 0, 1, 2), (2, 0, 0, 2, 1);
    CREATE TABLE shops (shop_id);
    CREATE TABLE orders (n);
    CREATE TABLE requests (name);
    CREATE VIRTUAL TABLE words USING fts5 (title, body);
    INSERT INTO words VALUES ('x', 'y y'), ('y', 'x'), ('p', 'q'), ('p', 'q'), ('p', 'q');
    {VIEW};
"""
SEARCH = "SELECT id FROM t WHERE a = 0 AND b = 0"
STATEMENTS = [
    Statement("SELECT * FROM v"),
    Statement("SELECT n FROM v WHERE n > ?", (-1,)),
    Statement("EXPLAIN QUERY PLAN SELECT * FROM v"),
    Statement("SELECT * FROM orders JOIN shops USING (shop_id)"),
    Statement("SELECT * FROM orders"),
    Statement("PRAGMA table_info(v)"),
    Statement("SELECT name FROM pragma_index_list('orders')"),
    Statement(SEARCH),
    Statement("SELECT id FROM t WHERE a = ? AND b = ?", (0, 0)),
    Statement(f"EXPLAIN QUERY PLAN {SEARCH}"),
    Statement("SELECT rowid, rank FROM words('x')"),
]


def outcome(results, error=None):
    if error is not None:
        return type(error).__name__, error.summary
    return [(tuple(one.columns), [*map(tuple, one.rows)]) for one in results]


class World:
    """A primary and a replica, with a method for each kind of change."""

    def __init__(self, system, seed):
        self.system, self.chance = system, Random(seed)
        self.driver = Driver(system)
        self.database = self.driver.database()
        self.bookmarks = []
        self.in_process = None

    def query(self, *statements, mode=Mode.RUN, **options):
        return Query(self.system.database_id, mode, statements, "", SECONDS, **options)

    def number(self):
        return self.chance.randrange(1_000_000)

    def new_answer(self, statement):
        (path,) = (self.system.directory / "primary").rglob(DATABASE_FILE_NAME)
        with closing(Engine.open_primary_reader(str(path), extensions=READ_CONNECTION_EXTENSIONS)) as engine:
            execution = engine.execute(self.query(statement), SECONDS)
        return outcome(execution.results, execution.error)

    def rows(self, sql):
        return self.new_answer(Statement(sql))[0][1]

    # The paths

    async def ask(self, actor, statement, **options):
        query = replace(self.query(statement, **options), bookmark=self.bookmarks[-1])
        try:
            answer = await self.system.ask(actor, query)
        except Error as error:
            return outcome([], error)
        assert answer.served_by == actor, "a statement that compiles was forwarded"
        return outcome(answer.results)

    async def ask_in_transaction(self, statement, **options):
        options["transaction"] = secrets.token_bytes(16)
        found = await self.ask(PRIMARY, statement, **options)
        await self.ask(PRIMARY, Statement("ROLLBACK"), mode=Mode.ROLLBACK, step=1, **options)
        return found

    async def ask_in_process(self, statement):
        await self.system.query(REPLICA, "SELECT 1", bookmark=self.bookmarks[-1])
        async with asyncio.timeout(SECONDS):
            while self.in_process is None:
                self.in_process = InProcessReplica.find_live_replica(self.system.directory / "replica-weur")
                await asyncio.sleep(0.01)
        found = self.in_process.read(self.query(statement), Bookmark.parse(self.bookmarks[-1]), SECONDS)
        if found is not None:
            return outcome(found[0].results)
        # Only the replica reports errors.
        forwarded = await self.ask(REPLICA, statement, expect_read=True)
        return forwarded if isinstance(forwarded, tuple) else "a statement that compiles was forwarded"

    def paths(self):
        live = LongPollOptions(self.bookmarks[0], b"", SECONDS, SECONDS)
        return {
            "primary": partial(self.ask, PRIMARY, expect_read=True),
            "batch": partial(self.ask, PRIMARY, expect_read=True, mode=Mode.BATCH),
            "writer": partial(self.ask, PRIMARY),
            "transaction": self.ask_in_transaction,
            "read transaction": partial(self.ask_in_transaction, expect_read=True),
            "child": partial(self.ask, PRIMARY, expect_read=True, only_reads=True),
            "live query": partial(self.ask, PRIMARY, watch=live),
            "replica": partial(self.ask, REPLICA, expect_read=True),
            "replica's child": partial(self.ask, REPLICA, expect_read=True, only_reads=True),
            "in-process": self.ask_in_process,
        }

    async def compare(self, changes):
        self.bookmarks.append((await self.system.query(PRIMARY, "SELECT 1")).bookmark)
        expected = {one: self.new_answer(one) for one in STATEMENTS}
        paths = self.paths()
        checks = [(name, one) for name in paths for one in STATEMENTS]
        self.chance.shuffle(checks)
        wrong = {}
        for name, statement in checks:
            if (found := await paths[name](statement)) != expected[statement]:
                wrong[name, statement.sql] = found, expected[statement]
        assert not wrong, f"after {changes}, these differ: {sorted({name for name, _ in wrong})}"

    # The changes

    async def write(self, *statements):
        """Commit the statements in one of the ways that a client can."""
        way = self.chance.choice(["one by one", "script", "batch", "transaction"])
        if way == "script":
            await self.database.exec(";".join(statements))
        elif way == "batch":
            await self.database.batch([*map(self.database.prepare, statements)])
        elif way == "transaction":
            async with self.database.transaction() as transaction:
                for sql in statements:
                    await transaction.prepare(sql).run()
        else:
            for sql in statements:
                await self.database.prepare(sql).run()

    async def roll_back(self, *statements):
        """Run the statements, compile the queries against their effects, and undo them in one of three ways."""
        way = self.chance.choice(["failure", "rollback", "savepoint"])
        statements += (SEARCH, "SELECT rowid, rank FROM words('x')", "SELECT * FROM v")
        if way == "failure":
            with pytest.raises(StatementError):
                await self.database.batch([*map(self.database.prepare, (*statements, "SELECT missing"))])
            return
        if way == "savepoint":
            statements = ("SAVEPOINT s", *statements, "ROLLBACK TO s")
        async with self.database.transaction() as transaction:
            for sql in statements:
                await transaction.prepare(sql).run()
            if way == "rollback":
                await transaction.rollback()

    def dropping_v(self):
        return [f"DROP {kind} v" for (kind,) in self.rows("SELECT type FROM sqlite_schema WHERE name = 'v'")]

    def other_index(self):
        return "ib" if self.rows(SEARCH) == [(1,), (2,)] else "ia"

    def rows_that_favour_the_other_index(self):
        values = "i, 0" if self.other_index() == "ia" else "0, i"
        series = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200)"
        return "DELETE FROM t WHERE id > 2", f"{series} INSERT INTO t (a, b) SELECT {values} FROM n"

    async def replace_view(self):
        await self.write(*self.dropping_v(), VIEW.format(self.number()))

    async def replace_view_by_recursive_one(self):
        series = f"SELECT {self.number()} UNION ALL SELECT 1 FROM r LIMIT 3"
        await self.write(
            *self.dropping_v(), f"CREATE VIEW v AS WITH RECURSIVE r (n) AS ({series}) SELECT n, 0 AS m FROM r"
        )

    async def replace_view_by_table(self):
        await self.write(*self.dropping_v(), f"CREATE TABLE v AS SELECT {self.number()} AS n")

    async def drop_view(self):
        await self.write("SELECT 1", *self.dropping_v())

    async def alter_table(self):
        if len(self.rows("PRAGMA table_info(orders)")) == 1:
            await self.write("ALTER TABLE orders ADD shop_id", "CREATE INDEX io ON orders (shop_id)")
        else:
            await self.write("DROP INDEX io", "ALTER TABLE orders DROP shop_id")

    async def analyze(self):
        await self.write(*self.rows_that_favour_the_other_index(), "ANALYZE")

    async def optimize(self):
        await self.write(
            "ANALYZE shops", "DELETE FROM sqlite_stat1", *self.rows_that_favour_the_other_index()
        )
        await self.compare("preparing PRAGMA optimize")
        await self.write("PRAGMA optimize(0x10002)")

    async def edit_statistics(self):
        await self.write("ANALYZE t", "DELETE FROM sqlite_stat4")
        # The same text runs twice, so the second run could come from the statement cache.
        edit = self.database.prepare("UPDATE sqlite_stat1 SET stat = iif(idx = ?, '900 1 1', '900 900 1')")
        for _ in range(2):
            await edit.bind(self.other_index()).run()
            await self.compare("an edit of sqlite_stat1")

    async def edit_statistics_in_trigger(self):
        await self.write(
            "ANALYZE t",
            "DELETE FROM sqlite_stat4",
            """CREATE TRIGGER edit AFTER INSERT ON requests BEGIN
                UPDATE sqlite_stat1 SET stat = iif(idx = new.name, '900 1 1', '900 900 1'); END""",
        )
        await self.compare("creating a trigger")
        await self.database.prepare("INSERT INTO requests VALUES (?)").bind(self.other_index()).run()
        await self.compare("a trigger's edit of sqlite_stat1")
        await self.write("DROP TRIGGER edit")

    async def delete_samples(self):
        """Make sqlite_stat1 favour the index that the samples of sqlite_stat4 speak against, and delete them."""
        await self.analyze()
        other = self.other_index()
        await self.write(f"UPDATE sqlite_stat1 SET stat = iif(idx = '{other}', '202 1 1', '202 200 1')")
        await self.compare("an edit of sqlite_stat1")
        await self.write("DELETE FROM sqlite_stat4")

    async def remove_statistics(self):
        for verb in self.chance.sample(["DELETE FROM", "DROP TABLE"], 2):
            await self.write("ANALYZE t", f"{verb} sqlite_stat4", f"{verb} sqlite_stat1")
            await self.compare(f"{verb} sqlite_stat1")
            await self.analyze()
            await self.compare("ANALYZE")

    async def roll_back_analyze(self):
        await self.roll_back(*self.dropping_v(), VIEW.format(0), "ANALYZE t")
        await self.compare("a rollback")
        await self.write("ANALYZE t", *self.dropping_v(), VIEW.format(self.number()))
        await self.roll_back(*self.rows_that_favour_the_other_index(), "ANALYZE t")

    async def roll_back_and_reuse_cookie(self):
        await self.roll_back(*self.dropping_v(), VIEW.format(self.number()))
        await self.replace_view()

    async def configure_virtual_table(self):
        configure = "INSERT INTO words (words, rank) VALUES ('rank', 'bm25({}, 1)')"
        await self.write(configure.format(self.number()))
        await self.roll_back(*self.dropping_v(), VIEW.format(0), configure.format(0))

    async def vacuum(self):
        await self.database.prepare("VACUUM").run()

    async def restore(self):
        await self.database.restore(self.chance.choice(self.bookmarks[1:]))

    async def restore_and_reuse_cookie(self):
        before = (await self.system.query(PRIMARY, "SELECT 1")).bookmark
        await self.replace_view()
        await self.compare("replacing a view")
        await self.database.restore(before)
        await self.replace_view()

    async def restore_statistics(self):
        await self.analyze()
        await self.compare("ANALYZE")
        before = self.bookmarks[-1]
        await self.analyze()
        await self.compare("ANALYZE")
        await self.database.restore(before)

    async def import_sql(self):
        path = self.system.directory / "import.sql"
        view = *self.dropping_v(), VIEW.format(self.number())
        for statements in view, (*self.rows_that_favour_the_other_index(), "ANALYZE"):
            path.write_text("".join(f"{one};\n" for one in statements))
            await self.database.import_file(path)
            await self.compare("an import")

    async def import_file_with_same_cookie(self):
        [(cookie,)] = self.rows("PRAGMA schema_version")
        path = self.system.directory / f"{self.number()}.sqlite"
        with closing(apsw.Connection(str(path))) as source:
            source.execute(SCHEMA.format(self.number()))
            source.execute(";".join(self.rows_that_favour_the_other_index()))
            source.execute(f"ANALYZE; PRAGMA schema_version = {cookie}")
        tables = "t", "shops", "orders", "requests", "words"
        await self.write(*self.dropping_v(), *(f"DROP TABLE {one}" for one in tables))
        await self.database.import_file(path)

    async def rebuild_replica(self):
        """Replace the replica by one that takes its file from the previous one, or from cold storage."""
        await self.system.end(REPLICA)
        self.close_in_process_reader()
        await self.replace_view()
        self.system.start_replica("weur")

    def close_in_process_reader(self):
        if self.in_process is not None:
            self.in_process.close()
        self.in_process = None


KINDS = {
    "schema": [
        World.replace_view,
        World.alter_table,
        World.replace_view_by_recursive_one,
        World.drop_view,
        World.replace_view_by_table,
        World.roll_back_and_reuse_cookie,
        World.configure_virtual_table,
        World.vacuum,
    ],
    "statistics": [
        World.analyze,
        World.analyze,
        World.optimize,
        World.edit_statistics,
        World.edit_statistics_in_trigger,
        World.delete_samples,
        World.remove_statistics,
        World.roll_back_analyze,
    ],
    "restore": [World.restore_and_reuse_cookie, World.restore_statistics, World.restore],
    "import": [World.import_sql, World.import_file_with_same_cookie, World.rebuild_replica],
}


@asynccontextmanager
async def running_world(directory, seed):
    system = ColdSystem(directory)
    system.claim()
    await system.start()
    system.start_primary()
    system.start_replica("weur")
    world = World(system, seed)
    try:
        world.bookmarks.append((await system.query(PRIMARY, "SELECT 1")).bookmark)
        await world.database.exec(SCHEMA.format(0))
        await world.compare("creating the schema")
        yield world
    finally:
        world.close_in_process_reader()
        await world.driver.close()
        await system.stop()


def play(directory, seed, steps):
    """Make the changes of each step, and then compare."""

    async def main():
        async with running_world(directory, seed) as world:
            for changes in steps:
                for change in changes:
                    await change(world)
                await world.compare([one.__name__ for one in changes])

    asyncio.run(main())


@pytest.mark.parametrize("kind", KINDS)
def test_kept_connections_answer_like_new_ones(tmp_path, kind):
    play(tmp_path, 0, [[one] for one in KINDS[kind]])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("RAYLITE_EXAMPLES", "1"))))
def test_kept_connections_answer_like_new_ones_after_random_changes(tmp_path, seed):
    chance, changes = Random(seed), [one for kind in KINDS.values() for one in kind]
    play(tmp_path, seed, [chance.choices(changes, k=chance.randint(1, 3)) for _ in range(8)])


@pytest.mark.parametrize("placement", ["shared", pytest.param("dedicated", marks=pytest.mark.slow)])
def test_past_states_and_namesakes_have_their_own_schemas(placement):
    with raylite.local(placement=placement):
        for first in 0, 10:
            database = raylite.connect("shop", create=True)
            bookmarks = {}
            for number in first, first + 1:
                session = database.with_session("first-primary")
                session.batch([*map(session.prepare, ("DROP VIEW IF EXISTS v", VIEW.format(number)))])
                bookmarks[number] = session.get_bookmark()
                assert database.prepare("SELECT n FROM v").first("n") == number
            for number, bookmark in bookmarks.items():
                assert database.at(bookmark).prepare("SELECT n FROM v").first("n") == number
            raylite.delete_database("shop")
