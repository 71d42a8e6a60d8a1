"""Runs an operation on every database whose name matches a GLOB pattern, with bounded concurrency.

The pattern selects ids when the operation begins. A name is only a label, which a rename can give to another database.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Iterable
from functools import partial
from typing import Final, NamedTuple, TypeVar

from raylite.client import connecting
from raylite.client.catalogue import check_is_string, choose_admin, uses_gateway
from raylite.client.database import AsyncDatabase
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.errors import (
    DatabaseNotFound,
    OutcomeUnknown,
    ParameterError,
    StorageFull,
    Unauthorized,
    Unavailable,
    Unreachable,
)
from raylite.protocol.patterns import is_glob_pattern as is_glob_pattern  # noqa: PLC0414
from raylite.router.background import background
from raylite.router.remote.address import beside, database_name
from raylite.runtime.platform.retry import retry

_DatabaseT = TypeVar("_DatabaseT")
_ResultT = TypeVar("_ResultT")

RETRY_DEADLINE_SECONDS: Final = 60.0
"""How long after its first attempt a failed operation on one database may still be retried.

It is longer than a failover, and than the restart of a host actor that is full of databases.
"""
RETRY_BACKOFF: Final = Backoff(0.1, 5.0)
_MAX_RENAMES_FOLLOWED: Final = 4


class DatabaseMatch(NamedTuple):
    """A database that a pattern has selected, with its last known name. The pattern may be the end of a URL."""

    pattern: str
    name: str
    database_id: str

    @property
    def target(self) -> str:
        """The database's name or URL."""
        return beside(self.pattern, self.name)


async def count_matching_databases(pattern: str, token: str | None = None) -> int:
    """Return the number of databases whose names match a GLOB pattern. Raise `ParameterError` if none does."""
    admin, selected = await asyncio.to_thread(choose_admin, pattern, token)
    # The registry reads "" as "*".
    total = (await admin.send(ops.ListDatabases(selected, limit=1))).total if pattern else 0
    if not total:
        raise no_match_error(pattern)
    return total


def no_match_error(pattern: str) -> ParameterError:
    """Return the error for a pattern that selects no database."""
    return ParameterError(
        f"no database matches the pattern {pattern!r}",
        "See `raylite list` for existing databases. For a remote system, add `--url`.",
    )


def check_pattern(pattern: str, token: str | None) -> None:
    """Raise `ParameterError` unless there is a pattern. A gateway's URL alone would select all databases."""
    check_is_string(pattern, "the pattern")
    if not (database_name(pattern) if uses_gateway(pattern, token) else pattern):
        raise ParameterError("no pattern was given", "Write tenant-*, or end the URL with /db/tenant-*.")


async def matching_databases(pattern: str, token: str | None) -> list[DatabaseMatch]:
    """Return the databases that match a pattern, in the order of their names."""
    first = await _list_matches(pattern, token)
    # A listing has several pages, so it can miss a database if one is renamed or deleted meanwhile.
    second = await _list_matches(pattern, token)
    names = {one.name for one in second}
    missed = [one for one in first if one.name not in names]
    return sorted({one.database_id: one for one in (*missed, *second)}.values())


async def _list_matches(pattern: str, token: str | None) -> list[DatabaseMatch]:
    admin, selected = await asyncio.to_thread(choose_admin, pattern, token)
    found = (await admin.send(ops.ListDatabases(selected))).databases if pattern else ()
    return [DatabaseMatch(pattern, one.name, one.database_id) for one in found]


async def open_match(match: DatabaseMatch, token: str | None) -> AsyncDatabase:
    """Return a handle for a database. Raise `DatabaseNotFound` unless that database still has its name."""
    database = await with_retries(partial(connecting.connect_async, match.target, token=token))
    check_is_match(database, match)
    return database


def check_is_match(database: AsyncDatabase, match: DatabaseMatch) -> None:
    """Raise `DatabaseNotFound` if a handle that was opened by name has reached a namesake."""
    if database._executor.database_id != match.database_id:
        raise DatabaseNotFound(match.name, database._executor.database_id)


async def following_renames(
    work: Callable[[DatabaseMatch], Awaitable[_ResultT]], match: DatabaseMatch, token: str | None
) -> _ResultT:
    """Run `work`. If it raises `DatabaseNotFound`, find the database by its id, and repeat the work under its new name.

    Raises:
        DatabaseNotFound: The database has been deleted, or has left the pattern of the token.
        Unreachable: The database keeps changing its name.
    """
    for _ in range(1 + _MAX_RENAMES_FOLLOWED):
        with contextlib.suppress(DatabaseNotFound):
            return await work(match)
        match = await with_retries(partial(_find_by_id, match, token))
    raise Unreachable(f"database {match.name!r}", "it keeps being renamed")


async def _find_by_id(match: DatabaseMatch, token: str | None) -> DatabaseMatch:
    """Return a database's current name. If it was deleted and undeleted, it also has a new id."""
    admin, _ = await asyncio.to_thread(choose_admin, match.pattern, token)
    try:
        info = await admin.send(ops.GetStatus(database=match.database_id))
    except (
        Unauthorized
    ):  # a token for a pattern may not ask for a deleted id, and an authorizer may know only names
        for one in await _list_matches(match.pattern, token):
            if one.database_id == match.database_id:
                return one
        raise DatabaseNotFound(match.name) from None
    return DatabaseMatch(match.pattern, info.name, info.database_id)


async def map_databases_concurrently(
    entries: Iterable[_DatabaseT],
    work: Callable[[_DatabaseT], Coroutine[object, object, _ResultT]],
    concurrency: int,
) -> AsyncGenerator[_ResultT]:
    """Run `work` on the databases concurrently, and yield the results in the order of completion.

    At most `concurrency` calls are running or have a result that the caller has not taken yet. Closing
    the generator cancels the running calls.
    """
    running: list[asyncio.Task[_ResultT]] = []

    async def next_result() -> _ResultT:
        await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        task = next(one for one in running if one.done())
        running.remove(task)
        return task.result()

    try:
        for entry in entries:
            running.append(asyncio.create_task(work(entry)))
            if len(running) >= concurrency:
                yield await next_result()
        while running:
            yield await next_result()
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


async def with_retries(attempt: Callable[[], Awaitable[_ResultT]]) -> _ResultT:
    """Run an idempotent operation, and retry it with backoff after a transient error or an unknown outcome."""
    seconds = RETRY_DEADLINE_SECONDS
    # The first two need an operator.
    patience = {StorageFull: 0.0, Unauthorized: 0.0, Unavailable: seconds, OutcomeUnknown: seconds}
    return await retry(attempt, patience, RETRY_BACKOFF)


def iterate_async_generator_blocking(results: AsyncGenerator[_ResultT]) -> Generator[_ResultT]:
    """Iterate over an asynchronous generator from synchronous code, by running it on the background event loop.

    This function has no timeout, so each step of the generator must have its own.
    """

    async def step() -> list[_ResultT]:
        async for result in results:
            return [result]
        return []

    async def close() -> None:
        # An interrupt has cancelled a step, which is still cleaning up.
        with contextlib.suppress(RuntimeError):
            await results.aclose()

    try:
        while found := background.run(step()):
            yield found[0]
    finally:
        with contextlib.suppress(OutcomeUnknown):
            background.run(close(), limits.CONNECTION_CLOSE_TIMEOUT_SECONDS)
