"""The pickle format of handles: calls of `load` with plain values.

The parts of a handle are kinds too, so that handles that are pickled together share a session.
"""

from __future__ import annotations

import copyreg
from collections.abc import Callable, Mapping
from functools import singledispatch
from importlib import import_module
from typing import Any, Final, TypeVar

from raylite.client.database import AsyncDatabase
from raylite.client.execution.executors import PrimaryExecutor, QueryExecutor
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.sessions import AsyncSession
from raylite.client.statements import AsyncPast, AsyncStatement
from raylite.client.sync import Database, Past, Session, Statement
from raylite.policies.session import SessionState
from raylite.protocol import query
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import Config
from raylite.protocol.errors import BookmarkError
from raylite.router.query.router import Router

T = TypeVar("T")

_LOADERS: Final[dict[str, Callable[..., object]]] = {}
_MODULES_BY_KIND: Final = {"system": "handles", "gateway": "by_url", "url": "by_url"}
"""The kinds that other modules register. A program imports only the client that it uses."""


def load(kind: str, *values: object) -> object:
    """Rebuild a handle or one of its parts. Nothing connects before the first use."""
    if kind not in _LOADERS:
        import_module(f"raylite.client.{_MODULES_BY_KIND[kind]}")
    return _LOADERS[kind](*values)


def register(
    kind: str, cls: type[T], dump: Callable[[T], tuple[object, ...]], loader: Callable[..., T]
) -> None:
    """Pickle the instances of `cls` as the values from `dump`, which `loader` takes."""

    def reduce(value: T) -> tuple[Callable[..., Any], tuple[object, ...]]:
        return load, (kind, *dump(value))

    _LOADERS[kind] = loader
    copyreg.pickle(cls, reduce)


@singledispatch
def database_on(router: Router, database_id: str, seconds: float | None = None) -> AsyncDatabase:
    """Return a handle that sends its administrative operations the way that `router` sends its queries."""
    raise TypeError(f"a {type(router).__name__} has no handle")


def load_config(values: Mapping[str, Any]) -> Config:
    """Rebuild the settings in a router's pickle, without those that this release lacks."""
    return Config(**{name: value for name, value in values.items() if name in Config.__struct_fields__})


def _load_primary(
    router: Router, database_id: str, seconds: float, at: str, anywhere: bool
) -> PrimaryExecutor:
    return PrimaryExecutor(router, database_id, seconds, at, anywhere=anywhere)


def _dump_session(session: SessionExecutor) -> tuple[object, ...]:
    """Return all that a session has seen. The copy resolves the in-doubt writes before its first query."""
    # Another thread that resolves a write advances the bookmark, and then removes the write. Read in the other order.
    doubts = {key: one.since for key, one in session.doubts.copy().items()}
    state = session.state
    seen = (state.text, state.needs_primary, state.always_primary)
    rules = (session.dialect.value, session.only_reads)
    foreign = session.foreign_error.args if session.foreign_error else ()
    return session.router, session.database_id, session.seconds, seen, rules, doubts, session.recalls, foreign


def _load_session(
    router: Router,
    database_id: str,
    seconds: float,
    seen: tuple[str, bool, bool],
    rules: tuple[str, bool],
    doubts: Mapping[bytes, str],
    recalls: tuple[int, int] | None,
    foreign: tuple[str, ...],
) -> SessionExecutor:
    bookmark, needs_primary, always_primary = seen
    dialect, only_reads = rules
    state = SessionState(
        Bookmark.parse(bookmark) if bookmark else None, bookmark, needs_primary, always_primary
    )
    session = SessionExecutor(
        router, database_id, seconds, state, query.Dialect(dialect), only_reads=only_reads
    )
    for key, since in doubts.items():
        session.doubts[key] = query.Query(database_id, query.Mode.RUN, (), "", seconds, key=key, since=since)
    session.recalls = recalls
    session.foreign_error = BookmarkError(*foreign) if foreign else None
    return session


def _dump_statement(statement: AsyncStatement) -> tuple[object, ...]:
    text = statement._text
    return statement._executor, str(text.sql), text.params, text.is_own, text.batch_bytes


def _load_statement(
    executor: QueryExecutor, sql: str, params: tuple[query.Value, ...], is_own: bool, batch_bytes: int
) -> AsyncStatement:
    return AsyncStatement(executor, query.Statement(sql, params, is_own=is_own, batch_bytes=batch_bytes))


register(
    "primary",
    PrimaryExecutor,
    lambda one: (one.router, one.database_id, one.seconds, one.at, not one.needs_primary),
    _load_primary,
)
register("session", SessionExecutor, _dump_session, _load_session)
register(
    "AsyncDatabase",
    AsyncDatabase,
    lambda one: (one._executor.router, one._executor.database_id, one.seconds),
    database_on,
)
register("AsyncSession", AsyncSession, lambda one: (one._executor,), AsyncSession)
register("AsyncStatement", AsyncStatement, _dump_statement, _load_statement)
register("AsyncPast", AsyncPast, lambda one: (one._executor, one.bookmark), AsyncPast)
register("Database", Database, lambda one: (one._inner,), Database)
register("Session", Session, lambda one: (one._inner, one._seconds), Session)
register("Statement", Statement, lambda one: (one._inner, one._seconds), Statement)
register("Past", Past, lambda one: (one._inner, one._seconds), Past)
