"""The administrative calls to a database's primary."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from raylite.client.runtime import Runtime
from raylite.protocol import limits
from raylite.protocol.catalogue import Fork
from raylite.protocol.errors import Error, NoQuorum, NotPrimary, OutcomeUnknown, Unreachable
from raylite.protocol.errors.unavailable import is_cold_storage_error
from raylite.protocol.features.undo import CommitPage, Difference, Undone
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES
from raylite.protocol.status import ActorStatus, Restored, TimeSpan, Verified, with_zero_lag_if_caught_up
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.actors import CommonActorMethods, PrimaryMethods
from raylite.runtime.ports.rpc import ActorMethodCaller, is_actor_not_running_error, make_actor_proxy

ResultT = TypeVar("ResultT")


class PrimaryCaller:
    """Calls one database's primary, and waits while it starts, moves or fails over.

    The primary checks the id in each call, because the database may have been deleted and its name reused.
    """

    def __init__(self, runtime: Runtime, name: str, database_id: str) -> None:
        self._runtime = runtime
        self._name = name
        self._id = database_id
        self._long_seconds = runtime.settings.config.max_query_seconds

    async def bookmark_at_time(self, time_us: int) -> str:
        """Return the bookmark of the last write at or before a Unix time in microseconds."""
        return await self._call(lambda primary: primary.bookmark_at_time(self._id, time_us))

    async def span(self) -> TimeSpan:
        """Return the range of history that is available for time travel."""
        return await self._call(lambda primary: primary.time_travel_span(self._id))

    async def verify(self) -> Verified:
        """Compare the live database with one that is rebuilt from cold storage."""
        return await self._call(
            lambda primary: primary.verify_cold_storage_restore(self._id), self._long_seconds
        )

    async def fork(self, bookmark: str) -> tuple[str, Fork]:
        """Copy a state to cold storage. Return the copy's id and origin."""
        return await self._call(lambda primary: primary.fork(self._id, bookmark))

    async def commits(self, since: str, since_us: int, until: str, limit: int) -> CommitPage:
        """Return the newest commits in a range of the history."""
        return await self._call(lambda primary: primary.list_commits(self._id, since, since_us, until, limit))

    async def diff(self, start: str, end: str, rows: int) -> Difference:
        """Compare the states at two bookmarks."""
        return await self._call(lambda primary: primary.diff(self._id, start, end, rows), self._long_seconds)

    async def undo(self, start: str, end: str, exclude: tuple[str, ...], rows: int, dry_run: bool) -> Undone:
        """Reverse the changes between two bookmarks, at most once."""

        def undo(primary: PrimaryMethods, key: bytes, since: str) -> Awaitable[Undone]:
            return primary.undo(self._id, start, end, exclude, rows, dry_run, key, since)

        if dry_run:
            return await self._call(lambda primary: undo(primary, b"", ""), self._long_seconds)
        return await self._write_once("undo", undo)

    async def restore(self, bookmark: str) -> Restored:
        """Restore the database to a bookmark, at most once."""
        return await self._write_once(
            "restore", lambda primary, key, since: primary.restore(self._id, bookmark, key, since)
        )

    async def _write_once(
        self, noun: str, write: Callable[[PrimaryMethods, bytes, str], Awaitable[ResultT]]
    ) -> ResultT:
        """Call `write` with an idempotency key, and repeat it under that key after a lost response.

        In a repeat, its last argument is a bookmark from before the first attempt. Otherwise it is "".
        """
        key = machine.current_machine.secure_random_bytes(IDEMPOTENCY_KEY_BYTES)
        before = (await self.span()).newest  # this also uploads the state to undo
        doubt = ""

        async def attempt(primary: PrimaryMethods) -> ResultT:
            nonlocal doubt
            try:
                return await write(primary, key, before if doubt else "")
            except OutcomeUnknown as error:
                doubt = error.reason
                raise NotPrimary(self._name, 0) from error
            except Unreachable as error:
                # The download precedes the write.
                if not (is_actor_not_running_error(error) or is_cold_storage_error(error)):
                    doubt = error.summary
                raise

        try:
            return await self._call(attempt, self._long_seconds)
        except Error as error:
            if doubt:
                raise OutcomeUnknown(self._name, f"raylite could not confirm the {noun} ({doubt})") from error
            raise

    async def _call(
        self,
        request: Callable[[PrimaryMethods], Awaitable[ResultT]],
        seconds: float = limits.COLD_FLUSH_TIMEOUT_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS,
    ) -> ResultT:
        """Call the primary, and retry while it moves or restarts. `request` must therefore be safe to repeat."""
        find_route = partial(self._runtime.routing_table_watcher.get_route, self._name)
        call = partial(_call_while_advancing, self._runtime.actor_client.call)
        until = quorum_deadline = 0.0
        while True:
            actor = (await retry(find_route, {Unreachable: limits.ACTOR_START_TIMEOUT_SECONDS})).primary.actor
            try:
                return await request(make_actor_proxy(PrimaryMethods, call, actor, seconds))
            except NoQuorum:  # as for a query: after a stall, the followers need a moment to respond again
                quorum_deadline = quorum_deadline or boottime() + limits.CONFIRM_SECONDS
                if boottime() >= quorum_deadline:
                    raise
            except (Unreachable, NotPrimary) as error:
                # The time counts from the first failure, which can come late in a long request.
                until = until or boottime() + limits.ACTOR_START_TIMEOUT_SECONDS
                is_away = isinstance(error, NotPrimary) or error.what == actor
                if not is_away or boottime() >= until:
                    raise
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)


async def _call_while_advancing(
    call: ActorMethodCaller,
    actor: str,
    method: str,
    /,
    *arguments: object,
    seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS,
) -> Any:
    """Call a primary, and time out only after `seconds` in which it reports no new progress."""
    task = asyncio.ensure_future(call(actor, method, *arguments, seconds=limits.LONG_OPERATION_SECONDS))
    seen = list[str]()
    try:
        while not (await asyncio.wait([task], timeout=seconds))[0]:
            progress = [step for one in await fetch_actor_statuses([actor], call) for step in one.progress]
            if progress in ([], seen) and not task.done():
                raise Unreachable(
                    "the primary",
                    f"{actor} sent no response to the {method!r} request, and made no progress, within {seconds:g} s",
                )
            seen = progress
        return task.result()
    finally:
        task.cancel()


async def wait_while_downloading(call: ActorMethodCaller, actor: str) -> None:
    """Wait until a new primary is open, so that a long download does not count against its first query's timeout."""
    primary = make_actor_proxy(PrimaryMethods, call, actor, 2 * limits.ACTOR_START_TIMEOUT_SECONDS)
    seen: tuple[str, ...] = ()
    while True:
        await primary.wait_until_started()
        status = await primary.status()
        if status.database_bytes or status.progress in ((), seen):
            return
        seen = status.progress


async def fetch_actor_statuses(actors: Sequence[str], call: ActorMethodCaller) -> tuple[ActorStatus, ...]:
    """Return the status of each actor that responds."""
    asked = [
        make_actor_proxy(CommonActorMethods, call, actor, limits.ACTOR_STATUS_TIMEOUT_SECONDS).status()
        for actor in actors
    ]
    found = await asyncio.gather(*asked, return_exceptions=True)
    return with_zero_lag_if_caught_up(one for one in found if isinstance(one, ActorStatus))
