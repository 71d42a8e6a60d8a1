"""The databases that the jobs run on, and the ways to reach them."""

from __future__ import annotations

import csv
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import psycopg
import sqlalchemy

import raylite
from raylite import dbapi

PEER, CLUSTER, URL, READER = ROUTES = "Peer", "In the cluster", "By URL", "`read` token"
COLUMNS = "id", "sku", "note", "stock", "weight"
_DEFINITION = "(id INTEGER PRIMARY KEY, sku TEXT, note TEXT, stock INTEGER, weight DOUBLE PRECISION)"
_numbers = count()

Row = tuple[int, str, str, int, float]


def rows(size: int) -> Iterator[Row]:
    """Return the rows of every table."""
    return ((at, f"SKU-{at * 31 % 65521:05}", f"shelf {at % 211}, é", at % 40, at / 8) for at in range(size))


def new_name() -> str:
    return f"n{next(_numbers)}"


@dataclass
class Target:
    """A database, and one route to it.

    Attributes:
        folder: Has the jobs' files, and raylite's data directory or PostgreSQL's socket.
        base: The gateway's URL, unless the route needs none.
        owner: The target that prepares tables for a `read` token.
    """

    route: str
    placement: str
    name: str
    folder: Path
    base: str = ""
    token: str | None = None
    owner: Target | None = None

    @property
    def is_peer(self) -> bool:
        return self.route == PEER

    def address(self, name: str = "") -> str:
        """Return what a client is given for this database, or for another one beside it."""
        name = name or self.name
        if self.is_peer:
            return f"postgresql://postgres@/{name}?host={self.folder / 'postgres'}"
        return f"{self.base}/db/{name}" if self.base else name

    def connect(self) -> Any:
        """Return a new DB-API connection."""
        return (
            psycopg.connect(self.address())
            if self.is_peer
            else dbapi.connect(self.address(), token=self.token)
        )

    @cached_property
    def connection(self) -> Any:
        return self.connect()

    @cached_property
    def database(self) -> raylite.Database:
        return raylite.connect(self.address(), token=self.token)

    @cached_property
    def engine(self) -> sqlalchemy.Engine:
        return sqlalchemy.create_engine(
            "postgresql+psycopg://" if self.is_peer else "raylite://", creator=self.connect
        )

    def sql(self, text: str) -> str:
        """Translate the placeholders."""
        return text.replace("?", "%s") if self.is_peer else text

    def run(self, text: str, *values: object) -> list[Any]:
        """Run one statement through DB-API, and commit it."""
        cursor = self.connection.execute(self.sql(text), values)
        found: list[Any] = cursor.fetchall() if cursor.description else []
        self.connection.commit()
        return found

    def new_table(self, size: int = 0) -> str:
        """Create a table with `size` rows."""
        owner = self.owner or self
        owner.run(f"CREATE TABLE {(table := new_name())} {_DEFINITION}")
        if size:
            owner.load(table, self.csv_file(size))
        return table

    @cached_property
    def _tables(self) -> dict[int, str]:
        return {}

    def table(self, size: int) -> str:
        """Return a table with `size` rows, which the jobs share."""
        if size not in self._tables:
            self._tables[size] = self.new_table(size)
        return self._tables[size]

    def csv_file(self, size: int) -> Path:
        if not (path := self.folder / f"{size}.csv").exists():
            with path.open("w", newline="", encoding="utf-8") as file:
                csv.writer(file).writerow(COLUMNS)
                csv.writer(file).writerows(rows(size))
        return path

    def load(self, table: str, path: Path) -> int:
        """Load a CSV file, and return the number of rows."""
        if not self.is_peer:
            return self.database.load(table, path).rows
        cursor = self.connection.cursor()
        with cursor.copy(f"COPY {table} FROM STDIN CSV HEADER") as copy:
            copy.write(path.read_bytes())
        self.connection.commit()
        return int(cursor.rowcount)

    def command(self, words: list[str], psql: list[str]) -> str:
        """Run a raylite command about the database, or else psql with these arguments. Return the output."""
        if self.is_peer:
            return self.spawn("psql", self.address(), "-Atq", "-v", "ON_ERROR_STOP=1", *psql)
        where = ["--url", self.base] if self.base else ["--data", str(self.folder / "raylite")]
        return self.spawn(
            str(Path(sys.executable).with_name("raylite")), words[0], self.name, *words[1:], *where
        )

    def spawn(self, *words: str) -> str:
        environment = os.environ | ({"RAYLITE_TOKEN": self.token} if self.token else {})
        done = subprocess.run(
            words, env=environment, capture_output=True, text=True, timeout=600, check=False
        )
        if done.returncode:
            raise RuntimeError(done.stderr)
        return done.stdout

    def post(self, path: str, body: object) -> Any:
        """Send JSON on a connection that the request's job keeps."""
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        self.http.request("POST", path, msgspec.json.encode(body), headers)
        return msgspec.json.decode(self.http.getresponse().read())

    @cached_property
    def http(self) -> HTTPConnection:
        return HTTPConnection(self.base.removeprefix("http://"), timeout=600)
