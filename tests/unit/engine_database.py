"""A database file with an engine, and queries for it."""

from __future__ import annotations

from pathlib import Path

import apsw

from raylite.actors.features.extensions import WRITE_CONNECTION_EXTENSIONS
from raylite.actors.sqlite.connection import immutable_uri_and_flags
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.query import Mode, Query, Statement, Value


class Database:
    """A file from the empty image, its writer, and what that handed on."""

    def __init__(self, folder: Path, config: Config = DEFAULT_CONFIG) -> None:
        self.path = folder / "db"
        self.path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
        self.commits: list[int] = []
        self.writer = Engine.open_writer(
            str(self.path),
            lambda frames, _: self.commits.append(frames),
            config,
            extensions=WRITE_CONNECTION_EXTENSIONS,
        )

    def run(self, sql: str, *params: Value) -> ExecutionResult:
        return run(self.writer, sql, *params)

    def values(self, sql: str) -> list[tuple[Value, ...]]:
        return self.run(sql).results[0].rows


def query(mode: Mode, *statements: Statement) -> Query:
    return Query("test", mode, statements, "", 10.0)


def open_immutable_database(path):
    return apsw.Connection(*immutable_uri_and_flags(path))


def run(engine: Engine, sql: str, *params: Value) -> ExecutionResult:
    return engine.execute(query(Mode.RUN, Statement(sql, params)), 10.0)


def batch(engine: Engine, *texts: str) -> ExecutionResult:
    return engine.execute(query(Mode.BATCH, *(Statement(text) for text in texts)), 10.0)
