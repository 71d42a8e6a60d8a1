"""Every entry point leaves the rows that SQLite leaves, except for the differences that the SQL guide lists."""

import itertools
import random
import re
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

import apsw
import pytest
from tests.services.hrana_client import Connection, execute, ok
from tests.support.http_server import call, local_gateway
from tests.support.local_cli import cli

import raylite
from raylite import dbapi, migrations
from raylite.ui.scripts import run_sql

GUIDE = (Path(__file__).parents[2] / "docs/guides/sql.md").read_text()
REFERENCE = (Path(__file__).parents[2] / "docs/reference/sql.md").read_text()
DIFFERENCES = dict(
    re.findall(r"(?m)^\| (.*?) \| (.*?) \|", REFERENCE.partition("## Scripts")[2].partition("\n## ")[0])[2:]
)
SETUP = [
    *(f"DROP TABLE IF EXISTS {table}" for table in ("orders", "users", "new_users", "t")),
    "CREATE TABLE t (n UNIQUE ON CONFLICT FAIL)",
    "CREATE TRIGGER unlucky BEFORE INSERT ON t WHEN new.n = 13 BEGIN SELECT RAISE(FAIL, 'no'); END",
    "CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT)",
    "CREATE TABLE orders (user REFERENCES users ON DELETE CASCADE)",
    "INSERT INTO t VALUES (0)",
    "INSERT INTO users VALUES (1, 'ada'), (2, 'bob')",
    "INSERT INTO orders VALUES (1), (2)",
]
ROWS = """SELECT 't', n FROM t UNION ALL SELECT 'user', id FROM users UNION ALL SELECT 'order', user FROM orders
    ORDER BY 1, 2"""

ADD = "INSERT INTO t SELECT max(n) + 100 FROM t"
DELETE = "DELETE FROM users WHERE id = 1"
OFF, ON = "PRAGMA foreign_keys = OFF", "PRAGMA foreign_keys = ON"
REBUILD = GUIDE.partition("```sql\n")[2].partition(";\n```")[0].split(";\n")
MODES = {"BEGIN READONLY": True, "begin transaction readonly": True, "BEGIN CONCURRENT": False}
BEGINS = [
    "BEGIN",
    "begin immediate transaction",
    "BEGIN TRANSACTION x",
    "/* ; */ BEGIN -- ;\nEXCLUSIVE",
    *MODES,
]
COMMITS = ["COMMIT", "end", "COMMIT TRANSACTION 'to'"]
ROLLBACKS = ["ROLLBACK", 'rollback transaction "to"']
SAVEPOINTS = [
    "SAVEPOINT a",
    "savepoint [A]",
    "RELEASE 'a'",
    "ROLLBACK TO a",
    "ROLLBACK TRANSACTION x TO SAVEPOINT a",
]
MALFORMED = [
    *(f"{word}\n{ADD}" for word in ("BEGIN", "BEGIN READONLY", "COMMIT", "ROLLBACK", "SAVEPOINT a")),
    *("BEGIN DEFERRED IMMEDIATE", "BEGINIMMEDIATE", "COMMIT TRANSACTION TRANSACTION", "begın", '"BEGIN"'),
]
HARMLESS = [
    ADD,
    DELETE,
    "SELECT 'COMMIT; FAIL'",
    "UPDATE t SET n = n - 1 WHERE n = (SELECT min(n) FROM t) /* ; ROLLBACK; */",
    "CREATE TRIGGER IF NOT EXISTS more AFTER DELETE ON users BEGIN INSERT INTO t VALUES (7); END",
]
FAILING = [
    "INSERT INTO t VALUES (1), (2), (1)",
    "INSERT INTO t VALUES (12), (13)",
    "INSERT OR ABORT INTO t VALUES (3), (3)",
    "INSERT OR ROLLBACK INTO t VALUES (4), (4)",
    "INSERT INTO orders VALUES (9)",
    "SELECT * FROM missing",
]
REPORTED = [
    [MALFORMED[0], ADD, "COMMIT"],
    ["BEGIN READONLY", ADD, "COMMIT"],
    ["BEGIN TRANSACTION x", ADD, "COMMIT"],
    FAILING[:1],
    REBUILD,
    [OFF, "BEGIN", *REBUILD, "COMMIT", ON, DELETE],
]
TABLE = [
    *([one, ADD, "COMMIT"] for one in (*BEGINS, *MALFORMED)),
    *([ADD, "BEGIN", ADD, one, ADD] for one in (*COMMITS, *ROLLBACKS, *MALFORMED[2:4], "BEGIN")),
    *([one] for one in FAILING),
    *([ADD, "BEGIN", ADD, one, "COMMIT"] for one in FAILING),
    [ADD, "COMMIT", ADD],
    [ADD, "BEGIN", ADD],
    ["SAVEPOINT a", ADD, SAVEPOINTS[-1], DELETE, "RELEASE 'a'", ADD],
    ["BEGIN", ADD, "SAVEPOINT a", DELETE, "ROLLBACK TO a", "COMMIT"],
    [OFF, *REBUILD, ON, DELETE],
    [OFF, "BEGIN", ADD, "COMMIT", *REBUILD],
    [ON, *REBUILD],
    [OFF, DELETE, ON, "DELETE FROM users"],
    [
        "CREATE INDEX i ON t (n + 1) WHERE n > -9",
        "ALTER TABLE t ADD b DEFAULT 3",
        "DELETE FROM t WHERE b = 3",
    ],
    ["PRAGMA recursive_triggers = ON", FAILING[0]],
]


def random_script(rng):
    script = []
    for _ in range(rng.randint(1, 3)):
        body = rng.choices(HARMLESS, k=rng.randint(1, 2))
        if rng.random() < 0.3:
            body = [rng.choice(SAVEPOINTS[:2]), *body, *rng.sample(SAVEPOINTS[2:], rng.randint(1, 2))]
        script += [rng.choice(BEGINS), *body, rng.choice(COMMITS + ROLLBACKS)] if rng.random() < 0.5 else body
    if rng.random() < 0.5:
        fault = rng.choice(rng.choice([FAILING, MALFORMED, BEGINS + COMMITS + ROLLBACKS + SAVEPOINTS]))
        script.insert(rng.randint(0, len(script)), fault)
    return script


def is_well_formed(script):
    is_open = False
    for sql in script:
        if sql in MALFORMED and sql not in ("BEGINIMMEDIATE", '"BEGIN"'):  # these begin with no keyword
            return False
        if sql in BEGINS + COMMITS + ROLLBACKS + SAVEPOINTS:
            if is_open == (sql in BEGINS):
                return False
            is_open = sql not in COMMITS + ROLLBACKS
    return not is_open


def in_sqlite(script, where):
    """Return whether the script succeeds, and the rows. Each departure from SQLite needs a row in the manual."""

    def differs(name):
        return bool({where, "everywhere"} & {*DIFFERENCES[name].split(", ")})

    refused = [
        *(BEGINS + COMMITS + ROLLBACKS) * differs("No transaction control"),
        *SAVEPOINTS * differs("No savepoints"),
        *(ROLLBACKS + [one for one in MODES if MODES[one]]) * differs("Only `BEGIN` and `COMMIT`"),
    ]
    is_atomic = differs("One transaction") or (
        differs("One transaction by default")
        and not any(re.match(r"(?i)(/\* ; \*/ )?(BEGIN|SAVEPOINT)\b", one) for one in script)
    )
    drops_failed_rows = where in ("DB-API", "shell", "Hrana") and "recursive_triggers" in script[0]
    with closing(apsw.Connection(":memory:")) as plain:
        before = plain.execute(";".join([*SETUP, ON, ROWS])).fetchall()
        if differs("Checked first") and not is_well_formed(script):
            return False, before
        succeeded = False
        with suppress(apsw.Error):
            for sql in script:
                if sql in refused:
                    break
                if sql in COMMITS and not plain.in_transaction and differs("Only `BEGIN` and `COMMIT`"):
                    continue
                if sql in MODES and differs("libSQL's modes"):
                    plain.execute(f"BEGIN; PRAGMA query_only = {MODES[sql]}")
                elif sql.startswith("DROP") and differs("`DROP TABLE` keeps children"):
                    plain.execute(f"{OFF}; {sql}; PRAGMA foreign_keys = {plain.pragma('foreign_keys')}")
                elif drops_failed_rows and differs("`FAIL` as `ABORT`"):
                    plain.execute(f"BEGIN; {sql}; COMMIT")
                else:
                    plain.execute(sql).fetchall()
                if not plain.in_transaction:
                    plain.pragma("query_only", False)
            else:
                if plain.in_transaction and where == "`transaction()`":  # its commit releases the savepoints
                    plain.execute("COMMIT")
                succeeded = not plain.in_transaction
        if plain.in_transaction:
            plain.execute("ROLLBACK")
        return succeeded, before if is_atomic and not succeeded else plain.execute(ROWS).fetchall()


# Each function reports a failure by raising, or by returning False.


def by_transaction(to):
    with to.db.transaction() as transaction:
        for sql in to.script:
            transaction.execute(sql)


def by_dbapi(to, *, as_script=False):
    with closing(dbapi.connect(to.db, isolation_level=None)) as connection:
        try:
            if as_script:
                connection.executescript(to.text)
            for sql in () if as_script else to.script:
                connection.execute(sql)
            return not connection.in_transaction
        finally:
            connection.rollback()


def by_hrana(to, request):
    connection = Connection(f"{to.url}/db/shop", to.token)
    response, state = connection.send(request, {"type": "get_autocommit"})
    connection.send({"type": "close"})
    errors = response.get("result", {}).get("step_errors", ())
    return state["is_autocommit"] and "code" not in response and not any(errors)


def by_hrana_batch(to):
    steps = [
        {"stmt": {"sql": sql}, "condition": ok(at - 1) if at else None} for at, sql in enumerate(to.script)
    ]
    return by_hrana(to, {"type": "batch", "batch": {"steps": steps}})


def by_d1(to, path):
    return call(f"{to.url}{path}/shop/query", to.token, {"sql": to.text})[1]["success"]


def by_migration(to):
    to.db.execute("DROP TABLE IF EXISTS d1_migrations")
    migrations.apply(to.db, to.file.parent)


def by_separate_streams(to):
    """Send each statement on a new stream, as `client.execute` of @libsql/client does."""
    connection = Connection(f"{to.url}/db/shop", to.token)
    return all("result" in connection.send(execute(sql), {"type": "close"})[0] for sql in to.script)


def by_separate_requests(to):
    path = "/client/v4/accounts/a/d1/database"
    return all(by_d1(SimpleNamespace(url=to.url, token=to.token, text=sql), path) for sql in to.script)


def by_command(*arguments, stdin=None):
    return cli(*arguments, status=None, stdin=stdin).exit_code == 0


ENTRY_POINTS = {
    "exec": ("`exec()`", lambda to: to.db.exec(to.text)),
    "exec-by-url": ("`exec()`", lambda to: to.remote.exec(to.text)),
    "batch": ("`batch()`", lambda to: to.db.batch(to.script)),
    "transaction": ("`transaction()`", by_transaction),
    "execute": ("`raylite execute`", lambda to: by_command("execute", "shop", "--command", to.text)),
    "execute-file": ("files", lambda to: by_command("execute", "shop", "--file", to.file)),
    "import": ("files", lambda to: to.db.import_file(to.file)),
    "migration": ("files", by_migration),
    "shell": ("shell", lambda to: by_command("shell", "shop", stdin=to.text)),
    "dbapi": ("DB-API", by_dbapi),
    "dbapi-by-url": ("DB-API", lambda to: by_dbapi(SimpleNamespace(db=to.remote, script=to.script))),
    "executescript": ("`executescript()`", lambda to: by_dbapi(to, as_script=True)),
    "hrana-sequence": ("Hrana", lambda to: by_hrana(to, {"type": "sequence", "sql": to.text})),
    "hrana-batch": ("Hrana", by_hrana_batch),
    "d1-rest": ("D1's routes", lambda to: by_d1(to, "/client/v4/accounts/a/d1/database")),
    "d1-binding": ("D1's routes", lambda to: by_d1(to, "/d1")),
    "ui": ("web UI", lambda to: run_sql(to.db, to.text)),
}
SEPARATE_CALLS = {
    "execute-each": ("", lambda to: [*map(to.db.execute, to.script)]),
    "hrana-each": ("", by_separate_streams),
    "d1-each": ("", by_separate_requests),
}


@pytest.fixture(scope="module")
def target():
    with local_gateway() as (url, tokens):
        db = raylite.connect("shop", create=True)
        with raylite.connect(f"{url}/db/shop", token=tokens["write"]) as remote:
            yield {"db": db, "remote": remote, "url": url, "token": tokens["write"]}


@pytest.fixture(params=ENTRY_POINTS)
def entry_point(request):
    return request.param


@pytest.fixture
def run_script(entry_point, target, tmp_path):
    """Return a function that sets the database up, runs a script, and returns whether that succeeded."""

    def run_script(script, setup):
        text = "".join(f"{sql};\n" for sql in script)
        file = tmp_path / "0001_script.sql"
        file.write_text(text)
        target["db"].batch(setup)
        _, run = (ENTRY_POINTS | SEPARATE_CALLS)[entry_point]
        try:
            return run(SimpleNamespace(**target, script=script, text=text, file=file)) is not False
        except (raylite.Error, dbapi.Error):
            return False

    return run_script


@pytest.fixture
def check(entry_point, run_script, target):
    def check(script):
        outcome = run_script(script, SETUP), target["db"].execute(ROWS).rows
        assert outcome == in_sqlite(script, ENTRY_POINTS[entry_point][0]), script

    return check


@pytest.mark.parametrize(
    "scripts", [REPORTED, pytest.param(TABLE, marks=pytest.mark.slow)], ids=["main", "more"]
)
def test_script_leaves_the_rows_that_sqlite_leaves(check, scripts):
    for script in scripts:
        check(script)


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(30), marks=pytest.mark.slow),
        pytest.param(range(30, 150), marks=pytest.mark.release),
    ],
)
def test_random_script_leaves_the_rows_that_sqlite_leaves(check, seeds):
    for seed in seeds:
        check(random_script(random.Random(seed)))


FAMILY = [
    *(f"DROP TABLE IF EXISTS {table}" for table in ("orders", "new_users", "__new_users", "other", "users")),
    "CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT)",
    "CREATE TABLE orders (user DEFAULT NULL REFERENCES users ON DELETE {})",
    "INSERT INTO users VALUES (1, 'ada'), (2, 'bob')",
    "INSERT INTO orders VALUES (1), (2)",
]
DROP = "DROP TABLE users"
DRIZZLE = [OFF, *(one.replace("new_", "__new_") for one in REBUILD), ON]
DEFER = "PRAGMA defer_foreign_keys = ON"
ATOMIC = {
    "batch",
    "transaction",
    "execute-file",
    "import",
    "migration",
    "executescript",
    "d1-rest",
    "d1-binding",
}
ALL = {*ENTRY_POINTS, *SEPARATE_CALLS}
DROPS = {
    "rebuild": (REBUILD, ALL),
    "drop": ([DROP], set()),
    "rebuild after OFF": (DRIZZLE, ALL - {"execute-each"}),
    "Drizzle's second rebuild": ([*DRIZZLE, *DRIZZLE[1:-1]], ALL - {"execute-each"}),
    "deferred rebuild": ([DEFER, *REBUILD], ALL - {"execute-each"}),
    "copy with any name": ([one.replace("new_users", "other") for one in REBUILD], ATOMIC),
    "copy that lacks a parent": ([REBUILD[0], f"{REBUILD[1]} WHERE id > 1", *REBUILD[2:]], set()),
    "copy without the key": ([REBUILD[0].replace("PRIMARY KEY", ""), *REBUILD[1:]], set()),
    "empty successor": ([DROP, FAMILY[5]], set()),
    "refilled successor": ([DROP, FAMILY[5], FAMILY[7]], ATOMIC),
    "other spelling": (['/* ; */ drop table if exists main."USERS"'], set()),
    "rename first": (["ALTER TABLE users RENAME TO other", FAMILY[5], FAMILY[7], "DROP TABLE other"], set()),
}  # fmt: skip
"""Scripts, with the entry points at which they succeed."""


@pytest.mark.parametrize("entry_point", [*ENTRY_POINTS, *SEPARATE_CALLS])
@pytest.mark.parametrize(
    ("actions", "names"),
    [
        (["CASCADE"], ["drop"]),
        pytest.param(["CASCADE", "SET NULL"], DROPS, marks=pytest.mark.slow),
        pytest.param(["SET DEFAULT", "RESTRICT", "NO ACTION"], DROPS, marks=pytest.mark.release),
    ],
    ids=["main", "more", "all"],
)
def test_drop_table_keeps_child_rows_and_their_parents(entry_point, run_script, target, actions, names):
    for action, name in itertools.product(actions, names):
        script, succeeds_at = DROPS[name]
        succeeded = run_script(script, [one.format(action) for one in FAMILY])
        found = [
            target["db"].execute(sql).rows for sql in ("SELECT * FROM orders", "PRAGMA foreign_key_check")
        ]
        assert (succeeded, *found) == (entry_point in succeeds_at, [(1,), (2,)], []), (action, name)


@pytest.mark.parametrize("entry_point", [one for one in ENTRY_POINTS | SEPARATE_CALLS if "d1" not in one])
def test_counters_are_never_another_clients(entry_point, run_script, target):
    """The set-up is another client's, and ends by inserting two orders."""
    for function in ("last_insert_rowid()", "changes()") * (
        entry_point != "migration"
    ):  # it records itself first
        run_script([f"INSERT INTO t VALUES (-1 - {function})"], SETUP)
        assert target["db"].execute("SELECT n FROM t WHERE n").rows in ([], [(-1,)]), function
    script = [
        "INSERT INTO users VALUES (7, 'eve')",
        "SELECT 1",
        "INSERT INTO t VALUES (last_insert_rowid() + changes())",
    ]
    if entry_point in ("execute", "ui"):
        script[2:] = ["BEGIN", script[2], "COMMIT"]
    if entry_point != "hrana-each":  # each stream is a new connection
        assert run_script(script, SETUP) == (entry_point != "execute-each")
        assert target["db"].execute("SELECT n FROM t WHERE n").rows == [(8,)] * (
            entry_point != "execute-each"
        )


def test_plain_handle_refuses_counters_that_it_does_not_have(target):
    for db in target["db"], target["remote"]:
        db.batch(SETUP)
        assert db.execute("SELECT 1").meta.last_row_id == 0
        for function, advice in ("last_insert_rowid", "meta.last_row_id"), ("changes", "meta.changes"):
            with pytest.raises(raylite.errors.NotAllowed, match=advice):
                db.execute(f"SELECT {function}()")
        db.execute(
            "CREATE TRIGGER own AFTER INSERT ON users BEGIN INSERT INTO t VALUES (last_insert_rowid()); END"
        )
        db.execute("INSERT INTO users VALUES (7, 'eve')")
        assert db.execute("SELECT n FROM t WHERE n").rows == [(7,)]
