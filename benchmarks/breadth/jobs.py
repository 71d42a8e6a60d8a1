"""The jobs. Each prepares outside the measured time, and returns work whose result must equal the job's size."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas
import psycopg
import ray.data
import sqlalchemy
from sqlalchemy import orm

import raylite
from benchmarks.breadth.targets import CLUSTER, COLUMNS, PEER, READER, ROUTES, URL, Target, new_name, rows
from raylite import dbapi, migrations

Work = Callable[[], int]
Prepare = Callable[[Target, int], Work]

_WRITERS = PEER, CLUSTER, URL
_DRIVERS = PEER, CLUSTER
_HTTP = PEER, URL, READER
_KEYS = 10_000
_DIMENSIONS = 128


class Job(NamedTuple):
    """`title` has a field for the size. `peer` is what the peer runs, if not the job itself.

    The peer is PostgreSQL, unless the title names another after "beside".
    """

    interface: str
    title: str
    sizes: Sequence[int]
    routes: Sequence[str]
    prepare: Prepare
    peer: Prepare | None


JOBS: list[Job] = []


def job(
    interface: str, title: str, *sizes: int, routes: Sequence[str] = _WRITERS, peer: Prepare | None = None
) -> Callable[[Prepare], Prepare]:
    def register(prepare: Prepare) -> Prepare:
        JOBS.append(Job(interface, title, sizes, routes, prepare, peer))
        return prepare

    return register


def _insert_into_new_table(target: Target) -> str:
    return target.sql(f"INSERT INTO {target.new_table()} VALUES (?, ?, ?, ?, ?)")


def _select_by_key(target: Target) -> str:
    return target.sql(f"SELECT sku FROM {target.table(_KEYS)} WHERE id = ?")


def _count(target: Target, table: str) -> int:
    return int(target.run(f"SELECT count(*) FROM {table}")[0][0])


def _lines(path: Path) -> int:
    return path.read_bytes().count(b"\n")


# DB-API


@job("DB-API", "{:,} reads by key", 300, routes=ROUTES)
def read_by_key(target: Target, size: int) -> Work:
    sql, connection = _select_by_key(target), target.connection
    return lambda: sum(len(connection.execute(sql, (key,)).fetchall()) for key in range(size))


@job("DB-API", "{:,} inserts, each committed", 40)
def commit_each(target: Target, size: int) -> Work:
    sql = _insert_into_new_table(target)
    connection = target.connection

    def once(row: Sequence[object]) -> int:
        inserted: int = connection.execute(sql, row).rowcount
        connection.commit()
        return inserted

    return lambda: sum(map(once, rows(size)))


@job("DB-API", "{:,} inserts in a transaction", 300)
def insert_in_transaction(target: Target, size: int) -> Work:
    sql, connection = _insert_into_new_table(target), target.connection

    def work() -> int:
        inserted: int = sum(connection.execute(sql, row).rowcount for row in rows(size))
        connection.commit()
        return inserted

    return work


@job("DB-API", "`executemany` of {:,}", 500, 50_000)
def insert_many(target: Target, size: int) -> Work:
    sql, cursor, values = _insert_into_new_table(target), target.connection.cursor(), [*rows(size)]

    def work() -> int:
        cursor.executemany(sql, values)
        target.connection.commit()
        return int(cursor.rowcount)

    return work


@job("DB-API", "Fetch {:,} rows", 500, 50_000, routes=ROUTES)
def fetch(target: Target, size: int) -> Work:
    table = target.table(size)
    return lambda: len(target.run(f"SELECT * FROM {table}"))


@job("DB-API", "Write and read a blob of {:,} bytes", 30_000, 150_000)
def copy_blob(target: Target, size: int) -> Work:
    target.run(f"CREATE TABLE {(table := new_name())} (body {'BYTEA' if target.is_peer else 'BLOB'})")
    blob = random.randbytes(size)

    def work() -> int:
        target.run(f"INSERT INTO {table} VALUES (?)", blob)
        return len(target.run(f"SELECT body FROM {table}")[0][0])

    return work


@job("DB-API", "Connect and read {:,} times", 15, routes=ROUTES)
def connect_and_read(target: Target, size: int) -> Work:
    def once() -> int:
        with closing(target.connect()) as connection:
            return int(connection.execute("SELECT 1").fetchone()[0])

    return lambda: sum(once() for _ in range(size))


# Python


@job("Python", "{:,} reads by key", 300, routes=ROUTES, peer=read_by_key)
def _execute_reads(target: Target, size: int) -> Work:
    sql, database = _select_by_key(target), target.database
    return lambda: sum(len(database.execute(sql, (key,))) for key in range(size))


@job("Python", "A batch of {:,} inserts", 10, 500, peer=insert_many)
def _batch(target: Target, size: int) -> Work:
    insert = target.database.prepare(_insert_into_new_table(target))
    batch = target.database.batch
    return lambda: sum(one.meta.changes for one in batch([insert.bind(*row) for row in rows(size)]))


def _insert_rows(transaction: Any, sql: str, values: Sequence[Any]) -> int:
    return sum(transaction.execute(sql, row).meta.changes for row in values)


@job("Python", "{:,} inserts in a transaction", 300, peer=insert_in_transaction)
def _transaction(target: Target, size: int) -> Work:
    sql = _insert_into_new_table(target)
    return lambda: target.database.run_transaction(lambda one: _insert_rows(one, sql, [*rows(size)]))


@job(
    "Python",
    "{:,} inserts in `call`, beside a transaction",
    300,
    routes=(PEER, CLUSTER),
    peer=insert_in_transaction,
)
def _call(target: Target, size: int) -> Work:
    sql, values = _insert_into_new_table(target), [*rows(size)]
    return lambda: target.database.call(lambda one: sum(one.execute(sql, row).meta.changes for row in values))


@job("Python", "Stream {:,} rows", 50_000, routes=ROUTES, peer=fetch)
def _stream(target: Target, size: int) -> Work:
    statement = target.database.prepare(f"SELECT * FROM {target.table(size)}")

    def work() -> int:
        with statement.stream() as batches:
            return sum(map(len, batches))

    return work


@job("Python", "Load a CSV file of {:,} rows", 200, 50_000)
def _load(target: Target, size: int) -> Work:
    table, path = target.new_table(), target.csv_file(size)
    return lambda: target.load(table, path)


@job("Python", "Load a Parquet file of {:,} rows, beside a CSV file", 50_000, peer=_load)
def _load_parquet(target: Target, size: int) -> Work:
    table, path = target.new_table(), target.folder / "rows.parquet"
    pandas.DataFrame([*rows(size)], columns=COLUMNS).to_parquet(path)
    return lambda: target.load(table, path)


@job("Python", "Read {:,} changes, beside a SELECT", 5000, peer=fetch)
def _changes(target: Target, size: int) -> Work:
    database = _new_database(target, 0).database
    database.execute(f"CREATE TABLE fed ({', '.join(COLUMNS)})")
    database.enable_changes("fed")
    database.executemany("INSERT INTO fed VALUES (?, ?, ?, ?, ?)", rows(size))
    return lambda: sum(1 for _ in database.changes(follow=False))


@job("Python", "{:,} writes that a live query sees, beside plain ones", 20, peer=commit_each)
def _watch(target: Target, size: int) -> Work:
    table, database = target.new_table(), target.database

    def work() -> int:
        with closing(database.prepare(f"SELECT count(*) FROM {table}").watch()) as results:
            for result in islice(results, size):
                database.execute(f"INSERT INTO {table} (id) VALUES (?)", result.rows[0])
            return int(next(results).rows[0][0])  # type: ignore[arg-type]

    return work


def _vectors(size: int) -> Any:
    return np.random.default_rng(size).standard_normal((size, _DIMENSIONS), np.float32)


def _search_array(_: Target, size: int) -> Work:
    vectors = _vectors(size)
    return lambda: int(np.argmax(vectors @ vectors[-1] / np.linalg.norm(vectors, axis=1))) + 1


@job("Python", "Exact search of {:,} vectors, beside NumPy", 10_000, peer=_search_array)
def _search(target: Target, size: int) -> Work:
    database, vectors = target.database, _vectors(size)
    database.execute(f"CREATE TABLE {(table := new_name())} (id INTEGER PRIMARY KEY, embedding BLOB)")
    database.executemany(f"INSERT INTO {table} (embedding) VALUES (?)", [(one,) for one in vectors])
    return lambda: int(database.vector_search(table, "embedding", vectors[-1], k=1)[0]["id"])  # type: ignore[arg-type]


# Whole databases


def _administer(target: Target, sql: str) -> None:
    with psycopg.connect(target.address(), autocommit=True) as connection:
        connection.execute(sql.encode())


def _new_database(target: Target, size: int) -> Target:
    """Return a database with one table of `size` rows, `items`."""
    other = Target(target.route, target.placement, new_name(), target.folder, target.base, target.token)
    if target.is_peer:
        _administer(target, f"CREATE DATABASE {other.name}")
    else:
        raylite.create_database(other.address(), token=target.token, placement=target.placement)
    other.run(f"ALTER TABLE {other.new_table(size)} RENAME TO items")
    other.connection.close()
    del other.connection
    return other


@job("Python", "Create {:,} database and a table", 1)
def _create(target: Target, size: int) -> Work:
    return lambda: len([_new_database(target, 0) for _ in range(size)])


def _copy_database(target: Target, size: int) -> Work:
    source = _new_database(target, size)

    def work() -> int:
        _administer(target, f"CREATE DATABASE {(name := new_name())} TEMPLATE {source.name}")
        with psycopg.connect(target.address(name)) as connection:
            return int(connection.execute("SELECT count(*) FROM items").fetchall()[0][0])

    return work


def _count_items(source: raylite.Database | raylite.Past) -> int:
    return int(source.prepare("SELECT count(*) FROM items").raw()[0][0])  # type: ignore[arg-type]


@job("Python", "Fork {:,} rows", 50_000, peer=_copy_database)
def _fork(target: Target, size: int) -> Work:
    database = _new_database(target, size).database
    return lambda: _count_items(database.fork(new_name(), placement=target.placement))


def _delete_one_row(target: Target, size: int) -> tuple[raylite.Database, str, str]:
    """Return a new database, and its bookmarks before and after the deletion."""
    database = _new_database(target, size).database
    session = database.with_session("first-primary")
    session.execute("SELECT 1")
    before = session.bookmark
    session.execute("DELETE FROM items WHERE id = 7")
    return database, before, session.bookmark


@job("Python", "Read the past of {:,} rows, beside a copy", 50_000, peer=_copy_database)
def _read_past(target: Target, size: int) -> Work:
    database, before, _ = _delete_one_row(target, size)
    return lambda: _count_items(database.at(before))


@job("Python", "Undo one row of {:,}, beside a copy", 50_000, peer=_copy_database)
def _undo(target: Target, size: int) -> Work:
    database, before, after = _delete_one_row(target, size)

    def work() -> int:
        database.undo(before, after)
        return _count_items(database)

    return work


@job("Python", "Apply {:,} migrations", 10)
def _migrate(target: Target, size: int) -> Work:
    (folder := target.folder / new_name()).mkdir()
    for number in range(size):
        (folder / f"{number:04}_step.sql").write_text(f"CREATE TABLE {new_name()} (body TEXT);")
    if target.is_peer:
        return lambda: len([target.run(one.read_text()) for one in folder.iterdir()])
    database = _new_database(target, 0).database
    return lambda: len(migrations.apply(database, folder))


# Ray Data


def _connector(target: Target) -> Callable[[], Any]:
    """Return a function that Ray's workers can call without importing the benchmark."""
    return partial(psycopg.connect if target.is_peer else dbapi.connect, target.address())


@job("Ray Data", "Ray's `read_sql` of {:,} rows", 50_000, routes=_DRIVERS)
def _read_generically(target: Target, size: int) -> Work:
    sql = f"SELECT * FROM {target.table(size)}"
    return lambda: int(ray.data.read_sql(sql, _connector(target)).materialize().count())


@job("Ray Data", "raylite's `read_sql` of {:,} rows", 50_000, routes=_DRIVERS, peer=_read_generically)
def _read_sql(target: Target, size: int) -> Work:
    sql = f"SELECT * FROM {target.table(size)}"
    return lambda: int(raylite.read_sql(sql, target.name).materialize().count())


@job("Ray Data", "The same in two partitions, of {:,} rows", 50_000, routes=_DRIVERS, peer=_read_generically)
def _read_partitions(target: Target, size: int) -> Work:
    sql = f"SELECT * FROM {target.table(size)}"
    return lambda: int(raylite.read_sql(sql, target.name, parallelism=2, column="id").materialize().count())


@job("Ray Data", "Write {:,} rows", 50_000, routes=_DRIVERS)
def _write_dataset(target: Target, size: int) -> Work:
    table = target.new_table()
    dataset = ray.data.from_pandas(pandas.DataFrame([*rows(size)], columns=COLUMNS))

    def work() -> int:
        if target.is_peer:
            dataset.write_sql(target.sql(f"INSERT INTO {table} VALUES (?, ?, ?, ?, ?)"), _connector(target))
        else:
            raylite.write_dataset(dataset, target.name, table)
        return _count(target, table)

    return work


@job("Ray Data", "`query_all` of {:,} tenants, always hosted, beside tables", 20, routes=_DRIVERS)
def _query_all(target: Target, size: int) -> Work:
    if target.is_peer:
        tables = [target.new_table(1) for _ in range(size)]
        return lambda: sum(_count(target, one) for one in tables)
    template, prefix = _new_database(target, 1).database, new_name()
    for number in range(size):
        template.fork(f"{prefix}-{number}", placement="shared").execute("SELECT 1")
    sql = "SELECT count(*) AS n FROM items"
    return lambda: sum(one["n"] for one in raylite.query_all(f"{prefix}-*", sql).take_all())


# Libraries


def _mapped_class(table: str) -> Any:
    columns = [sqlalchemy.Column[int]("id", sqlalchemy.Integer, primary_key=True, autoincrement=False)]
    columns.append(sqlalchemy.Column("stock", sqlalchemy.Integer))
    base: Any = orm.declarative_base()
    return type(table, (base,), {"__table__": sqlalchemy.Table(table, base.metadata, *columns)})


@job("SQLAlchemy", "{:,} sessions that change a row", 40)
def _change_objects(target: Target, size: int) -> Work:
    item = _mapped_class(table := target.table(_KEYS))
    total = f"SELECT sum(stock) FROM {table} WHERE id < {size}"
    before = target.run(total)[0][0]

    def once(key: int) -> None:
        with orm.Session(target.engine) as session, session.begin():
            session.get_one(item, key).stock += 1

    def work() -> int:
        for key in range(size):
            once(key)
        return int(target.run(total)[0][0] - before)

    return work


@job("SQLAlchemy", "Add {:,} objects", 3000)
def _add_objects(target: Target, size: int) -> Work:
    item = _mapped_class(target.new_table())

    def work() -> int:
        with orm.Session(target.engine) as session, session.begin():
            session.add_all([item(id=key, stock=key) for key in range(size)])
            return session.query(item).count()

    return work


@job("pandas", "Write and read {:,} rows", 20_000)
def _copy_frame(target: Target, size: int) -> Work:
    frame = pandas.DataFrame([*rows(size)], columns=COLUMNS)

    def work() -> int:
        with target.engine.begin() as connection:
            frame.to_sql(table := new_name(), connection, index=False)
            return len(pandas.read_sql(f"SELECT * FROM {table}", connection))

    return work


_DJANGO = """
import django
from django.conf import settings
from django.core.management import call_command

apps = ["django.contrib.auth", "django.contrib.contenttypes"]
settings.configure(DATABASES={{"default": {database!r}}}, INSTALLED_APPS=apps)
django.setup()
call_command("migrate", verbosity=0)

from django.contrib.auth.models import Group

for number in range({size}):
    Group.objects.get_or_create(name=str(number))
print(Group.objects.count())
"""


@job("Django", "Start, migrate and save {:,} objects", 20, routes=(PEER, URL))
def _django(target: Target, size: int) -> Work:
    other = _new_database(target, 0)
    database = {"ENGINE": "raylite.django", "NAME": other.address()}
    if target.is_peer:
        host = str(target.folder / "postgres")
        database = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": other.name,
            "HOST": host,
            "USER": "postgres",
        }
    return lambda: int(target.spawn(sys.executable, "-c", _DJANGO.format(database=database, size=size)))


# The command line


@job("Command line", "Print {:,} rows", 10, routes=ROUTES)
def _print_rows(target: Target, size: int) -> Work:
    sql = f"SELECT * FROM {target.table(size)}"
    return lambda: target.command(["execute", sql, "--mode", "list", "--no-header"], ["-c", sql]).count("\n")


@job("Command line", "Load a CSV file of {:,} rows", 200, 50_000)
def _import_csv(target: Target, size: int) -> Work:
    table, path = target.new_table(), target.csv_file(size)

    def work() -> int:
        target.command(
            ["import", str(path), "--table", table], ["-c", rf"\copy {table} FROM {path} CSV HEADER"]
        )
        return _count(target, table)

    return work


@job("Command line", "Export {:,} rows as CSV", 50_000)
def _export_csv(target: Target, size: int) -> Work:
    table, path = target.table(size), target.folder / f"{new_name()}.csv"

    def work() -> int:
        target.command(
            ["export", str(path), "--table", table], ["-c", rf"\copy {table} TO {path} CSV HEADER"]
        )
        return _lines(path) - 1

    return work


@job("Command line", "Import {:,} statements", 20_000)
def _import_dump(target: Target, size: int) -> Work:
    table, path = target.new_table(), target.folder / "dump.sql"
    path.write_text("".join(f"INSERT INTO {table} VALUES {row!r};\n" for row in rows(size)), encoding="utf-8")

    def work() -> int:
        target.command(["import", str(path)], ["--single-transaction", "-f", str(path)])
        return _count(target, table)

    return work


# Other clients' protocols


def _query_d1(target: Target, sql: str) -> int:
    path = f"/client/v4/accounts/any/d1/database/{target.name}/query"
    return len(target.post(path, {"sql": sql})["result"][0]["results"])


def _query_libsql(target: Target, sql: str) -> int:
    body = {"requests": [{"type": "execute", "stmt": {"sql": sql}}, {"type": "close"}]}
    return len(
        target.post(f"/db/{target.name}/v2/pipeline", body)["results"][0]["response"]["result"]["rows"]
    )


def _add_protocol(name: str, query: Callable[[Target, str], int]) -> None:
    @job(name, "{:,} reads by key", 300, routes=_HTTP, peer=read_by_key)
    def _reads(target: Target, size: int) -> Work:
        table = target.table(_KEYS)
        target.http.close()  # the gateway may have closed an idle connection
        return lambda: sum(query(target, f"SELECT sku FROM {table} WHERE id = {key}") for key in range(size))

    @job(name, "Fetch {:,} rows", 500, 15_000, routes=_HTTP, peer=fetch)
    def _fetch(target: Target, size: int) -> Work:
        table = target.table(size)
        target.http.close()
        return lambda: query(target, f"SELECT * FROM {table}")


_add_protocol("D1's protocol", _query_d1)
_add_protocol("libSQL's protocol", _query_libsql)
