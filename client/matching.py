"""Runs an operation on every database whose name matches a GLOB pattern, with bounded concurrency and memory."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from functools import partial
from itertools import count
from typing import Final, TypeVar

from raylite.client import api
from raylite.client.catalogue import DATABASES_PER_PAGE, check_is_string, uses_gateway
from raylite.client.database import AsyncDatabase
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import OutcomeUnknown, ParameterError, StorageFull, Unauthorized, Unavailable
from raylite.protocol.patterns import is_glob_pattern as is_glob_pattern  # noqa: PLC0414
from raylite.router.background import background
from raylite.router.remote.address import DatabaseUrl, database_name, is_url
from raylite.runtime.platform import machine

_DatabaseT = TypeVar("_DatabaseT")
_ResultT = TypeVar("_ResultT")

RETRY_DEADLINE_SECONDS: Final = 60.0
"""How long after its first attempt a failed operation on one database may still be retried.

It is longer than a failover, and than the restart of a host actor that is full of databases.
"""
RETRY_BACKOFF: Final = Backoff(0.1, 5.0)


async def count_matching_databases(pattern: str, token: str | None = None) -> int:
    """Return the number of databases whose names match a GLOB pattern. Raise `ParameterError` if none does."""
    if is_url(pattern):
        total = len(await asyncio.to_thread(api.list_databases, pattern, token=token))
    else:  # the registry reads "" as "*"
        total = (await api.fetch_database_list_page(pattern, "", 1)).total_matches if pattern else 0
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


async def matching_databases(pattern: str, token: str | None) -> AsyncGenerator[DatabaseEntry | DatabaseUrl]:
    """Yield the databases that match a pattern, which may be the end of a URL."""
    if is_url(pattern):
        for name in await asyncio.to_thread(api.list_databases, pattern, token=token):
            yield DatabaseUrl(DatabaseUrl.parse(pattern).gateway, name)
    else:
        async for entry in iterate_databases_matching_glob(pattern):
            yield entry


async def open_match(match: DatabaseEntry | DatabaseUrl, token: str | None) -> AsyncDatabase:
    """Return a handle for a database that `matching_databases` has yielded."""
    if isinstance(match, DatabaseUrl):
        return await with_retries(partial(api.connect_async, str(match), token=token))
    return await api.open_database_from_entry(match)


async def iterate_databases_matching_glob(
    pattern: str, after: str = "", last: str | None = None
) -> AsyncGenerator[DatabaseEntry]:
    """Yield the databases that match a GLOB pattern, in name order, limited to `after` < name <= `last`."""
    if is_url(pattern):
        raise ParameterError("this operation needs a pattern of names, not a URL")
    while True:
        entries = (await api.fetch_database_list_page(pattern, after, DATABASES_PER_PAGE)).entries
        if not entries:
            return
        for entry in entries:
            if last is not None and entry.name > last:
                return
            yield entry
        after = entries[-1].name


async def map_databases_concurrently(
    entries: AsyncGenerator[_DatabaseT],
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
        async for entry in entries:
            running.append(asyncio.create_task(work(entry)))
            if len(running) >= concurrency:
                yield await next_result()
        while running:
            yield await next_result()
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        await entries.aclose()


async def with_retries(attempt: Callable[[], Awaitable[_ResultT]]) -> _ResultT:
    """Run an idempotent operation, and retry it with backoff after a transient error or an unknown outcome."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + RETRY_DEADLINE_SECONDS
    for failures in count():
        try:
            return await attempt()
        except (StorageFull, Unauthorized):  # these need an operator
            raise
        except (Unavailable, OutcomeUnknown):
            seconds = RETRY_BACKOFF.delay_seconds(failures, machine.current_machine.random())
            if loop.time() + seconds > deadline:
                raise
        await asyncio.sleep(seconds)
    raise AssertionError("unreachable: the deadline ends the loop")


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
