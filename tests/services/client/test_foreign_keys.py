"""Foreign key PRAGMAs on every path, compared with plain SQLite."""

import sqlite3
from contextlib import closing

import apsw
import pytest

from raylite import dbapi
from raylite.integrations.migrations import migrations
from raylite.protocol.errors import ConstraintError, NotAllowed, StatementError
from raylite.protocol.sql.splitting import split_sql_statements
from raylite.router.background import background

SHOP = """CREATE TABLE users (id INTEGER PRIMARY KEY);
CREATE TABLE orders (user REFERENCES users (id) ON DELETE CASCADE);
INSERT INTO users VALUES (1), (2), (3); INSERT INTO orders VALUES (1), (2), (3);"""
REBUILD = """CREATE TABLE new_users (id INTEGER PRIMARY KEY, name); INSERT INTO new_users (id) SELECT id FROM users;
DROP TABLE users; ALTER TABLE new_users RENAME TO users;"""
REFILL = (
    "DROP TABLE users; CREATE TABLE users (id INTEGER PRIMARY KEY); INSERT INTO users VALUES (1), (2), (3);"
)
OFF, ON = "PRAGMA foreign_keys = OFF;", "PRAGMA foreign_keys = ON;"
DEFER, UNDEFER = "PRAGMA defer_foreign_keys = ON;", "PRAGMA defer_foreign_keys = OFF;"
ORPHAN = "INSERT INTO orders VALUES (9);"
DELETE = "DELETE FROM users WHERE id = (SELECT min(id) FROM users);"
ORDERS = "SELECT user FROM orders ORDER BY user"
FILES = ["import", "migration"]
PATHS = [*FILES, "exec", "executescript", "execute", "transaction", "transaction batch"]


@pytest.fixture
def run(database, served, tmp_path):
    database.exec(SHOP)

    def run(path, script):
        file = tmp_path / f"{len(list(tmp_path.iterdir())):04}_step.sql"
        file.write_text(script)
        if path == "import":
            database.import_file(file)
        elif path == "migration":
            background.run(migrate(), 30)
        elif path == "exec":
            database.exec(script)
        elif path == "transaction":
            with database.transaction() as tx:
                for sql in split_sql_statements(script):
                    tx.prepare(sql).run()
        elif path == "transaction batch":
            with database.transaction() as tx:
                tx.batch(map(tx.prepare, split_sql_statements(script)))
        elif path == "executescript":
            dbapi.connect(database).executescript(script)
        else:
            connection = dbapi.connect(database, autocommit=True)
            for sql in split_sql_statements(script):
                connection.execute(sql)

    async def migrate():
        await migrations.apply_migration(
            served.drivers[-1].database(), migrations.list_migration_files(tmp_path)[-1]
        )

    return run


def orders(database):
    return [user for (user,) in database.prepare(ORDERS).raw()]


def orders_in_sqlite(script):
    with closing(apsw.Connection(":memory:")) as plain:
        plain.execute(ON + SHOP + script).fetchall()
        return [user for (user,) in plain.execute(ORDERS)]


@pytest.mark.slow
@pytest.mark.parametrize("path", PATHS)
def test_every_spelling_of_off_keeps_child_rows(database, run, path):
    for off in (
        OFF,
        "\ufeffpragma/**/\"MAIN\" . [Foreign_Keys] ( 'no' ) ;",
        "PRAGMA `foreign_keys` == +00;",
        "PRAGMA foreign_keys = -1;",
        "PRAGMA foreign_keys = '';",
        "PRAGMA foreign_keys = disabled;",
        f"EXPLAIN {OFF}",
        "-- licence\n" * 500 + f"SELECT 1; {DEFER} {OFF}",
    ):
        run(path, off + REBUILD)
        assert orders(database) == orders_in_sqlite(off + REBUILD) == [1, 2, 3], off
    with pytest.raises(ConstraintError):
        database.exec(ORPHAN)


@pytest.mark.slow
@pytest.mark.parametrize("path", PATHS)
def test_cascades_run_after_keys_are_switched_on_again(database, run, path):
    script = OFF + REBUILD + DELETE + "PRAGMA foreign_keys(0x2);" + DELETE
    run(path, script)
    assert orders(database) == orders_in_sqlite(script) == [1, 3]


@pytest.mark.slow
@pytest.mark.parametrize("path", [*FILES, "executescript"])
@pytest.mark.parametrize(
    "script",
    [
        DELETE + OFF + REBUILD + ON + DELETE,
        f"{OFF} BEGIN; {OFF} {REBUILD} {ON} {DELETE} COMMIT; {ON} {DELETE}",
        OFF + ORPHAN + ON + DELETE,
        f"BEGIN; {DEFER} {ORPHAN} INSERT INTO users VALUES (9); COMMIT; {OFF} {DELETE}",
    ],
)
def test_pragma_takes_effect_at_its_position(database, run, path, script):
    run(path, script)
    assert orders(database) == orders_in_sqlite(script)


@pytest.mark.slow
@pytest.mark.parametrize("path", FILES)
def test_file_cannot_hide_an_orphan(database, run, path):
    for script in (
        ORPHAN,
        ORPHAN + UNDEFER,
        DEFER + ORPHAN + UNDEFER + DEFER,
        ORPHAN + OFF,
        OFF + ON + ORPHAN,
        ORPHAN + UNDEFER + "ALTER TABLE orders RENAME TO old_orders;",
        f"{OFF} INSERT INTO orders VALUES (8); {ON} {ORPHAN} DELETE FROM orders WHERE user = 8;",
    ):
        with pytest.raises(apsw.ConstraintError):
            orders_in_sqlite(script)
        with pytest.raises(ConstraintError, match="orders' has no parent in 'users'"):
            run(path, script)
        assert orders(database) == [1, 2, 3]


def test_deferred_rebuild_must_keep_every_parent(database, run):
    database.exec(
        "DROP TABLE orders; CREATE TABLE orders (user REFERENCES users); INSERT INTO orders VALUES (1)"
    )
    run("migration", DEFER + REBUILD + UNDEFER)
    run("migration", REBUILD + OFF)
    for end in (UNDEFER, OFF):
        with pytest.raises(ConstraintError):
            run("migration", DEFER + REBUILD.replace("FROM users", "FROM users WHERE id > 1") + end)


def test_old_orphan_in_an_unrelated_table_does_not_block_an_import(database, run):
    database.exec(
        f"{OFF} CREATE TABLE tree (id PRIMARY KEY, up REFERENCES tree); INSERT INTO tree VALUES (1, 7)"
    )
    run("import", ORPHAN + "INSERT INTO users VALUES (9);")
    assert orders(database) == [1, 2, 3, 9]


@pytest.mark.slow
@pytest.mark.parametrize("path", FILES)
@pytest.mark.parametrize("end", ["COMMIT;", f"{ON} COMMIT;"])
def test_off_after_begin_keeps_child_rows_but_commits_no_orphan(database, run, path, end):
    for orphaning in (DELETE, ORPHAN):
        with pytest.raises(ConstraintError):
            run(path, f"BEGIN; {OFF} {orphaning} {end}")
    run(path, f"BEGIN; {DELETE} {OFF} {REBUILD} {end} {DELETE}")
    assert orders(database) == [3]


@pytest.mark.slow
@pytest.mark.parametrize("path", FILES)
@pytest.mark.parametrize(
    "rest",
    [
        REBUILD,
        REBUILD + REBUILD.replace("DROP TABLE users;", "DROP TABLE IF EXISTS USERS; BEGIN;") + "COMMIT;",
        f"BEGIN; {REBUILD} COMMIT;",
        "EXPLAIN DROP TABLE users;",
    ],
)
def test_rebuild_after_keys_are_switched_on_again_keeps_child_rows(database, run, path, rest):
    """Drizzle switches keys on after the first of several rebuilds."""
    run(path, OFF + ON + rest + DELETE)
    assert orders(database) == [2, 3]


def test_only_the_drop_runs_without_foreign_keys(database, run):
    other = "CREATE TABLE a (id PRIMARY KEY); CREATE TABLE b (id REFERENCES a);"
    run("migration", f"{OFF} {ON} {other} DROP TABLE a; {DELETE} {DELETE} DROP TABLE b;")
    assert orders(database) == [3]
    with pytest.raises(ConstraintError, match="rows of 'orders' without their parents in 'users'"):
        run("migration", f"{OFF} {ON} DROP TABLE users;")
    assert orders(database) == [3]


@pytest.mark.parametrize("path", ["transaction", "transaction batch"])
def test_off_takes_effect_in_the_middle_of_a_transaction(database, run, path):
    run(path, DELETE + OFF + DELETE + ON + DELETE)
    assert orders(database) == [2]


def test_off_in_a_batch_ends_with_it(database):
    database.exec(SHOP)
    for failing in ("DROP TABLE missing", "DROP TABLE users; DROP TABLE users"):
        with pytest.raises(StatementError):
            database.batch(split_sql_statements(OFF + failing))
    database.batch([OFF, DELETE])
    database.execute(DELETE)
    assert orders(database) == [1, 3]


def test_pragma_by_itself_is_refused(database):
    for send in (
        database.execute,
        database.with_session().execute,
        database.exec,
        lambda sql: database.batch([sql]),
    ):
        with pytest.raises(NotAllowed, match="foreign_keys=OFF by itself"):
            send(OFF)
        send(ON)


@pytest.mark.parametrize("drop", ["`users`;", 'IF EXISTS main."USERS" -- why', "[users] ; ;"])
def test_drop_by_itself_needs_a_complete_copy(database, drop):
    database.exec(SHOP + "CREATE TABLE __new_users (id INTEGER PRIMARY KEY)")
    with pytest.raises(ConstraintError, match="rows of 'orders' without their parents"):
        database.execute(f"/* rebuild */ drop table {drop}")
    database.execute("INSERT INTO __new_users SELECT * FROM users")
    database.execute(f"/* rebuild */ drop table {drop}")
    assert orders(database) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    "copy", ["new_{}", "new__{}", "_alembic_tmp_{}", "temporary_{}", "{}_new_4f", "{}__tmp__"]
)
@pytest.mark.parametrize("table", ["Users", "my_new_users", 'a""b c'])
def test_separate_statements_rebuild_a_table_with_each_tools_copy(database, table, copy):
    script = (SHOP + REBUILD).replace("new_users", f'"{copy.format("users")}"').replace(" users", ' "users"')
    database.exec(script.replace("users", table))
    assert (orders(database), database.execute("PRAGMA foreign_key_check").rows) == ([1, 2, 3], [])


def test_parent_can_be_dropped_before_its_child_in_a_transaction(database):
    database.exec(SHOP)
    database.batch(["DROP TABLE users", "DROP TABLE orders"])
    assert database.execute("SELECT 1 FROM sqlite_schema WHERE name IN ('users', 'orders')").rows == []


@pytest.mark.parametrize(
    "script",
    [
        f"{DEFER} INSERT INTO payments VALUES (9); {REFILL}",
        f"{DEFER} {REFILL.replace('INSERT', 'INSERT INTO payments VALUES (9); INSERT')}",
        REBUILD.replace("FROM users", "FROM users WHERE id > 1") + "ALTER TABLE users RENAME TO people",
    ],
    ids=["before", "after", "renamed"],
)
def test_rebuild_hides_no_violation(database, script):
    database.exec(SHOP + "CREATE TABLE cards (id PRIMARY KEY); CREATE TABLE payments (card REFERENCES cards)")
    with pytest.raises(ConstraintError):
        database.batch(split_sql_statements(script))
    assert database.execute("PRAGMA foreign_key_check").rows == []


def test_drop_ends_the_deferred_violations_of_its_rows(database):
    database.exec(
        SHOP
        + "CREATE TABLE carts (id PRIMARY KEY, user REFERENCES users); CREATE TABLE items (cart REFERENCES carts);"
        "INSERT INTO carts VALUES (1, 1); INSERT INTO items VALUES (1)"
    )
    database.batch(
        [DEFER, DELETE, "DROP TABLE carts", "DROP TABLE items", ORPHAN, "INSERT INTO users VALUES (9)"]
    )
    assert orders(database) == [2, 3, 9]


@pytest.mark.parametrize(
    "sql",
    [
        "DROP TABLE new_users",
        "CREATE TABLE users (id INTEGER PRIMARY KEY)",
        "ALTER TABLE new_users RENAME TO old",
    ],
)
def test_copy_is_protected_until_it_has_the_tables_name(database, sql):
    *interrupted, rename = split_sql_statements(REBUILD)
    database.exec(SHOP + "".join(interrupted))
    for send in database.execute, database.exec:
        with pytest.raises(ConstraintError, match="'orders' without their parents"):
            send(sql)
    database.execute(rename)
    assert (orders(database), database.execute("PRAGMA foreign_key_check").rows) == ([1, 2, 3], [])


def test_old_orphan_does_not_block_a_rebuild(database):
    database.exec(SHOP + OFF + ORPHAN)
    database.exec(REBUILD)
    assert orders(database) == [1, 2, 3, 9]


@pytest.mark.slow
def test_rebuild_compares_keys_as_a_foreign_key_does(database):
    parent = "CREATE TABLE {} (a TEXT COLLATE NOCASE, b INTEGER, PRIMARY KEY (a, b)) WITHOUT ROWID;"
    database.exec(
        parent.format("p") + "CREATE TABLE c (x, y TEXT, FOREIGN KEY (x, y) REFERENCES p ON DELETE CASCADE);"
        "INSERT INTO p VALUES ('ada', 1); INSERT INTO c VALUES ('ADA', '01'), (NULL, 5)"
    )
    rebuild = (
        parent.format("copy") + "INSERT INTO copy SELECT * FROM p; DROP TABLE p; ALTER TABLE copy RENAME TO p"
    )
    with pytest.raises(ConstraintError):
        database.batch(split_sql_statements(rebuild.replace("COLLATE NOCASE", "")))
    database.batch(split_sql_statements(rebuild))
    assert database.execute("SELECT count(*) FROM c").rows == [(2,)]


def test_drop_of_a_table_that_refers_to_itself_fires_no_trigger(database):
    database.exec(
        SHOP + "CREATE TABLE tree (id PRIMARY KEY, up REFERENCES tree ON DELETE CASCADE);"
        "INSERT INTO tree VALUES (1, NULL), (2, 1);"
        "CREATE TRIGGER gone AFTER DELETE ON tree BEGIN DELETE FROM orders; END; DROP TABLE tree"
    )
    assert orders(database) == [1, 2, 3]


def test_failed_query_leaves_keys_on(database, run):
    with database.transaction() as tx:
        with pytest.raises(NotAllowed):
            tx.prepare(OFF + OFF).run()
        with pytest.raises(NotAllowed):
            tx.batch([tx.prepare(OFF), tx.prepare("BEGIN")])
        tx.prepare(DELETE).run()
    connection = dbapi.connect(database, autocommit=True)
    for sql in (OFF + OFF, OFF + "VACUUM", "PRAGMA foreign_keys(OFF", "PRAGMA foreign_keys = OFF)"):
        with pytest.raises(dbapi.Error):
            connection.execute(sql)
    connection.execute(DELETE)
    assert orders(database) == [3]


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("method", ["execute", "executescript"])
@pytest.mark.parametrize(
    "script",
    [
        REBUILD,
        f"BEGIN; {ON} {REBUILD} COMMIT;",
        f"INSERT INTO users VALUES (4); {REBUILD}",
        """PRAGMA legacy_alter_table = ON; ALTER TABLE users RENAME TO old;
        CREATE TABLE users (id INTEGER PRIMARY KEY); INSERT INTO users SELECT * FROM old; DROP TABLE old;""",
    ],
)
def test_dbapi_rebuild_keeps_the_rows_that_sqlite3_keeps(database, method, script):
    found = []
    for connection in (dbapi.connect(database), sqlite3.connect(":memory:")):
        with closing(connection):
            connection.executescript(SHOP)
            for sql in split_sql_statements(script) if method == "execute" else [script]:
                getattr(connection, method)(sql)
            connection.commit()
            found.append([connection.execute(one).fetchall() for one in (ORDERS, "PRAGMA foreign_key_check")])
    assert found[0] == found[1]


def test_dbapi_enforces_foreign_keys_in_the_transaction_of_a_rebuild(database):
    database.exec(SHOP)
    with closing(dbapi.connect(database)) as connection, connection:
        connection.execute("BEGIN")
        connection.batch((sql, ()) for sql in split_sql_statements(REBUILD + DELETE))
        with pytest.raises(dbapi.IntegrityError):
            connection.execute(ORPHAN)
    assert orders(database) == [2, 3]
