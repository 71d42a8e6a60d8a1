"""Handles the operations that a database's primary performs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Self, TypeVar

from raylite.client.admin.registry_calls import ask_registry, change_catalogue, look_up
from raylite.client.runtime import Runtime
from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.errors import (
    DatabaseExists,
    DatabaseNotFound,
    Error,
    NoQuorum,
    NotPrimary,
    OutcomeUnknown,
    Unreachable,
)
from raylite.protocol.errors.unavailable import is_cold_storage_error
from raylite.protocol.features.undo import CommitPage, Difference, Undone
from raylite.protocol.names import format_database_uuid
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES
from raylite.protocol.status import ActorStatus, Restored, TimeSpan, Verified, with_zero_lag_if_caught_up
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.actors import CommonActorMethods, PrimaryMethods
from raylite.runtime.ports.registry import LookUp, RecordFork, WaitUntilReady
from raylite.runtime.ports.rpc import ActorMethodCaller, is_actor_not_running_error, make_actor_proxy

ResultT = TypeVar("ResultT")


async def get_bookmark(runtime: Runtime, operation: ops.GetBookmark) -> str:
    """Return the bookmark of the last write at or before a time."""
    caller = await PrimaryCaller.of(runtime, operation)
    return await caller.call(lambda primary: primary.bookmark_at_time(caller.database_id, operation.time_us))


async def get_span(runtime: Runtime, operation: ops.GetSpan) -> TimeSpan:
    """Return the range of history that is available for time travel."""
    return await (await PrimaryCaller.of(runtime, operation)).span()


async def verify(runtime: Runtime, operation: ops.Verify) -> Verified:
    """Compare the live database with one that is rebuilt from cold storage."""
    caller = await PrimaryCaller.of(runtime, operation)
    return await caller.call_long(lambda primary: primary.verify_cold_storage_restore(caller.database_id))


async def list_commits(runtime: Runtime, operation: ops.ListCommits) -> CommitPage:
    """Return the newest commits in a range of the history."""
    caller = await PrimaryCaller.of(runtime, operation)
    arguments = caller.database_id, operation.since, operation.since_us, operation.until, operation.limit
    return await caller.call(lambda primary: primary.list_commits(*arguments))


async def diff(runtime: Runtime, operation: ops.Diff) -> Difference:
    """Compare the states at two bookmarks."""
    caller = await PrimaryCaller.of(runtime, operation)
    arguments = caller.database_id, operation.start, operation.end, operation.rows
    return await caller.call_long(lambda primary: primary.diff(*arguments))


async def undo(runtime: Runtime, operation: ops.Undo) -> Undone:
    """Reverse the changes between two bookmarks, at most once."""
    caller = await PrimaryCaller.of(runtime, operation)
    arguments = caller.database_id, operation.start, operation.end, operation.exclude, operation.rows
    if operation.dry_run:
        return await caller.call_long(lambda primary: primary.undo(*arguments, True, b"", ""))
    return await caller.write_once(
        "undo", lambda primary, key, since: primary.undo(*arguments, False, key, since)
    )


async def restore(runtime: Runtime, operation: ops.Restore) -> Restored:
    """Restore the database to a bookmark, at most once."""
    caller = await PrimaryCaller.of(runtime, operation)
    arguments = caller.database_id, operation.bookmark
    return await caller.write_once(
        "restore", lambda primary, key, since: primary.restore(*arguments, key, since)
    )


async def fork(runtime: Runtime, operation: ops.Fork) -> ops.Forked:
    """The primary makes the copy, and the registry then records its name. A copy without a name is removed later."""
    name = operation.name
    with suppress(DatabaseNotFound):
        await ask_registry(runtime, LookUp(name))
        raise DatabaseExists(name)
    parent = await PrimaryCaller.of(runtime, operation)
    fork_id, origin = await parent.call(lambda primary: primary.fork(parent.database_id, operation.bookmark))
    record = RecordFork(name, parent.database_id, fork_id, origin, operation.placement, operation.limits)
    await ask_registry(runtime, WaitUntilReady())  # a registry that is away now must not cause a doubt
    entry = await change_catalogue(runtime, record, name)
    with suppress(Error):  # the fork exists, and its first query reports any problem
        await wait_while_downloading(runtime.actor_client.call, entry.route.primary.actor)
    runtime.routing_table_watcher.cache_route_from_registry(entry)
    return ops.Forked(entry.name, format_database_uuid(entry.database_id), entry.limits.values)


class PrimaryCaller:
    """Calls one database's primary, and waits while it starts, moves or fails over.

    The primary checks the id in each call, because the database may have been deleted and its name reused.
    """

    def __init__(self, runtime: Runtime, name: str, database_id: str) -> None:
        self._runtime = runtime
        self._name = name
        self.database_id = database_id

    @classmethod
    async def of(cls, runtime: Runtime, operation: ops.AdminOperation[Any]) -> Self:
        """Return the caller for an operation's database. A handle knows its id, and so needs no registry."""
        if operation.database_id:
            return cls(runtime, operation.database, operation.database_id)
        entry = await look_up(runtime, operation)
        return cls(runtime, entry.name, entry.database_id)

    async def span(self) -> TimeSpan:
        """Return the range of history that is available for time travel."""
        return await self.call(lambda primary: primary.time_travel_span(self.database_id))

    async def call_long(self, request: Callable[[PrimaryMethods], Awaitable[ResultT]]) -> ResultT:
        """Make a call that may take as long as the longest query."""
        return await self.call(request, self._runtime.settings.config.max_query_seconds)

    async def write_once(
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
            return await self.call_long(attempt)
        except Error as error:
            if doubt:
                raise OutcomeUnknown(self._name, f"raylite could not confirm the {noun} ({doubt})") from error
            raise

    async def call(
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
