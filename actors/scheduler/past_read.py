"""Runs a query on a file that holds a past state of a database."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from raylite.actors.scheduler.cursors import Cursor
from raylite.actors.sqlite.engine import Engine, EngineExtensionFactories
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.protocol.config import Config
from raylite.protocol.query import Query


def run_time_travel_query(
    path: Path,
    query: Query,
    seconds: float,
    config: Config,
    extensions: EngineExtensionFactories,
    cursor: Cursor | None,
) -> ExecutionResult:
    """Open a file that holds a past state of the database, run the query on this thread, and close the file."""
    with closing(Engine.open_immutable_reader(path, config, extensions)) as engine:
        if cursor is None:
            return engine.execute(query, seconds)
        return cursor.execute_and_spool_batches(lambda sink: engine.execute(query, seconds, sink=sink))
