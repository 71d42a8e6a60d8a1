"""The programs that run on the benchmark's machines: `python clients.py NAME PREFIX ROUNDS`.

PREFIX is the URL of a gateway in the program's region, up to the database's name. A program prints lines of JSON.
"""

from __future__ import annotations

import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial

import sqlalchemy
from sqlalchemy import orm

import raylite

HOME, DISTANT = "enam", "apac"
COLUMNS = "direct", "url"
SHOP, TICKER = "shop", "ticker"
READ, INSERT = "SELECT body FROM note WHERE id = 1", "INSERT INTO note (body) VALUES ('x')"
TRANSACTION = READ, INSERT, READ, INSERT, INSERT
PAGE_QUERIES = 10
SAMPLES = 3
"""Of each operation that crosses regions, in one round. A session read gets ten times as many."""
WRITE_INTERVAL_SECONDS = 0.3
POLL_SECONDS = 0.002
WATCH_SECONDS = 2.0
DEADLINE_SECONDS = 180


class Base(orm.DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "note"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    body: orm.Mapped[str]


def emit(**fields: object) -> None:
    print(json.dumps(fields), flush=True)


def unvisited(kind: str, rounds: int) -> list[str]:
    """Return a tenant for each column and round, because only one read can be its first."""
    return [f"{kind}-{column}-{number}" for number in range(rounds) for column in COLUMNS]


def wait_until(holds: Callable[[], bool], what: str, pause_seconds: float = 0.05) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {DEADLINE_SECONDS} s for {what}")
        time.sleep(pause_seconds)


def create(prefix: str, rounds: int) -> None:
    for name in (*unvisited("hibernating", rounds), *unvisited("awake", rounds), SHOP, TICKER):
        db = raylite.connect(prefix + name, create=True, location_hint=HOME, placement="shared")
        db.exec(f"CREATE TABLE note (id INTEGER PRIMARY KEY, body TEXT); {INSERT}")


def use_at_home(prefix: str, rounds: int) -> None:
    """Print when each write to the ticker is acknowledged, and keep the awake tenants awake, until killed."""
    ticker = raylite.connect(prefix + TICKER)
    for db in itertools.cycle([raylite.connect(prefix + one) for one in (*unvisited("awake", rounds), SHOP)]):
        emit(row=ticker.prepare(INSERT).run().meta.last_row_id, time=time.monotonic())
        db.prepare(READ).run()
        time.sleep(WRITE_INTERVAL_SECONDS)


def await_hibernation(prefix: str, rounds: int) -> None:
    for db in [raylite.connect(prefix + one) for one in unvisited("hibernating", rounds)]:
        wait_until(lambda db=db: db.info().asleep, f"{db.name} to hibernate", 2)


def serving_region(target: raylite.Database | raylite.Session | raylite.Transaction, sql: str = READ) -> str:
    return target.prepare(sql).run().meta.served_by_region


def nearby_session(db: raylite.Database) -> raylite.Session:
    session = db.with_session()
    wait_until(lambda: serving_region(session) == DISTANT, f"a replica of {db.name} in {DISTANT}")
    return session


class Visitor:
    """One way to connect from the distant region. An empty prefix connects in the cluster."""

    def __init__(self, column: str, prefix: str) -> None:
        self.column, self._prefix = column, prefix
        self._db = raylite.connect(prefix + SHOP)
        self._session = nearby_session(self._db)
        self._ticker = nearby_session(raylite.connect(prefix + TICKER))
        url = f"raylite+{prefix}{SHOP}" if prefix else f"raylite:///{SHOP}"
        self._engine = sqlalchemy.create_engine(url)
        self._nearby_engine = sqlalchemy.create_engine(f"{url}?consistency=first-unconstrained")

    def operations(self) -> Iterator[tuple[str, Callable[[], str | None]]]:
        """Yield one round's operations. Each returns the region that served it, if a client can tell."""
        session = self._session
        for _ in range(SAMPLES):
            yield from [("session_read", partial(serving_region, session))] * 10
            yield "snapshot", self._snapshot
            yield "read", partial(serving_region, self._db)
            yield "write", self._write
            yield "read_after_write", self._read_last_write
            yield "page", partial(self._page, self._engine)
            engine = self._nearby_engine.execution_options(bookmark=session.bookmark)
            yield "page_with_bookmark", partial(self._page, engine)
        yield "batch", self._batch
        yield "transaction", self._transaction

    def measure(self, name: str, operation: Callable[[], str | None]) -> None:
        began = time.monotonic()
        region = operation()
        emit(name=name, column=self.column, ms=1000 * (time.monotonic() - began), region=region)

    def watch_ticker(self) -> None:
        """Print when the replica first shows each write. All machines have the same monotonic clock."""
        newest, last = self._ticker.prepare("SELECT max(id) AS id FROM note"), None
        deadline = time.monotonic() + WATCH_SECONDS
        while time.monotonic() < deadline:
            result = newest.all()
            row, region = result.results[0]["id"], result.meta.served_by_region
            if last not in (None, row):
                emit(name="lag", column=self.column, row=row, time=time.monotonic(), region=region)
            last = row
            time.sleep(POLL_SECONDS)

    def visit(self, kind: str, number: int) -> None:
        """Connect to a tenant that this region has never used, and read until its replica answers."""
        name, began = f"{self._prefix}{kind}-{self.column}-{number}", time.monotonic()
        db = raylite.connect(name)
        region = serving_region(db.with_session())
        emit(name=f"first_{kind}", column=self.column, ms=1000 * (time.monotonic() - began), region=region)
        nearby_session(db)
        emit(name=f"nearby_{kind}", column=self.column, ms=1000 * (time.monotonic() - began), region=DISTANT)

    def _write(self) -> str:
        meta = self._session.prepare(INSERT).run().meta
        self._last_row = meta.last_row_id
        return meta.served_by_region

    def _read_last_write(self) -> str:
        result = self._session.prepare("SELECT body FROM note WHERE id = ?").bind(self._last_row).all()
        if not result.results:
            raise RuntimeError("the session did not see its write")
        return result.meta.served_by_region

    def _page(self, engine: sqlalchemy.Engine) -> None:
        with orm.Session(engine) as session:
            for _ in range(PAGE_QUERIES):
                session.scalars(sqlalchemy.select(Note).filter_by(id=self._last_row)).one()

    def _snapshot(self) -> str:
        with self._session.transaction(read_only=True, anywhere=True) as transaction:
            return [serving_region(transaction) for _ in TRANSACTION][-1]

    def _batch(self) -> str:
        return self._session.batch([*map(self._session.prepare, TRANSACTION)])[-1].meta.served_by_region

    def _transaction(self) -> str:
        with self._session.transaction() as transaction:
            return [transaction.prepare(one).run() for one in TRANSACTION][-1].meta.served_by_region


def use_from_afar(prefix: str, rounds: int) -> None:
    """The two ways to connect take turns."""
    visitors = [*map(Visitor, COLUMNS, ("", prefix))]
    for visitor in visitors:  # the first use of a connection or a statement is not typical
        for _, operation in visitor.operations():
            operation()
    for visitor in visitors * rounds:
        for name, operation in visitor.operations():
            visitor.measure(name, operation)
        visitor.watch_ticker()
    for kind, number, visitor in itertools.product(("awake", "hibernating"), range(rounds), visitors):
        visitor.visit(kind, number)


if __name__ == "__main__":
    programs = {one.__name__: one for one in (create, use_at_home, await_hibernation, use_from_afar)}
    programs[sys.argv[1]](sys.argv[2], int(sys.argv[3]))
