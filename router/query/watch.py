"""Long polls: a client waits at a primary or replica for a commit, or for a change in the result of a query.

A poll is a read, so it has the routing and the retries of a read. It takes no session lock.
"""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Final

from msgspec.structs import replace

from raylite.protocol import limits
from raylite.protocol.errors import NoQuorum, Overloaded, Unreachable
from raylite.protocol.query import Answer, LongPollOptions, Mode, Query, error_from_failure
from raylite.router.query.request import RETRY_BACKOFF
from raylite.router.query.router import Router
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime

_TRANSIENT_ERRORS: Final = (NoQuorum, Overloaded, Unreachable)


async def send_long_poll(router: Router, query: Query) -> tuple[Answer, int]:
    """Send a query that waits on the server for a new commit or a changed result.

    Retry after transient errors. Return the response and the number of attempts.

    Raises:
        Unavailable: No primary or replica could serve the poll within `query.seconds`.
        Error: The query failed, or the database was deleted.
    """
    deadline = boottime() + query.seconds
    attempts = 0
    for failures in count():
        try:
            reply = await router.run_query(query)
            attempts += reply.attempts
            if isinstance(reply.answer, Answer):
                return reply.answer, attempts
            raise error_from_failure(reply.answer)
        except _TRANSIENT_ERRORS:
            # A read gives up early on overload or a lost quorum, but a watcher has time.
            pause = RETRY_BACKOFF.delay_seconds(failures, machine.current_machine.random())
            if (left := deadline - boottime() - pause) < limits.RETRY_DELAY_SECONDS:
                raise
        await asyncio.sleep(pause)
        query = replace(query, seconds=left)
    raise AssertionError("unreachable: the deadline ends the loop")


async def wait_for_commit(
    router: Router,
    database_id: str,
    after: str,
    seconds: float,
    *,
    primary: bool = False,
    retry_seconds: float | None = None,
) -> str:
    """Wait until a commit after a bookmark is visible on the primary or the nearest replica.

    A read that carries the returned bookmark sees that commit. Pass the same bookmark to the next call. Do not pass
    the bookmark of the read's response, which can be newer than the state that the read saw.

    Args:
        router: The database's router.
        database_id: The database's id.
        after: A bookmark, or "" to get the current position at once.
        seconds: The longest wait, which may be infinite.
        primary: Wait at the primary instead of the nearest replica.
        retry_seconds: How long to retry while no actor responds. The default is the `query_seconds` setting.

    Returns:
        The visible position, or `after` if no later commit became visible within `seconds`.

    Raises:
        Unavailable: No primary or replica responded for `retry_seconds`.
        DatabaseNotFound: The database was deleted.
        BookmarkError: The bookmark is not in the database's history.
    """
    until = boottime() + seconds
    retry = retry_seconds or router.config.query_seconds
    while True:
        wait = max(0.0, min(until - boottime(), limits.LIVE_QUERY_LONG_POLL_SECONDS))
        query = Query(
            database_id,
            Mode.RUN,
            (),
            "",
            wait + retry,
            primary,
            watch=LongPollOptions(after, b"", wait, retry),
        )
        answer, _ = await send_long_poll(router, query)
        if answer.next_poll_bookmark > after or boottime() >= until:
            return answer.next_poll_bookmark
