"""Implements `Admin` inside the cluster, with calls to the registry and to primaries."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Self, TypeVar, cast

from msgspec.structs import asdict, replace

from raylite.client.admin.primaries import PrimaryCaller, fetch_actor_statuses, wait_while_downloading
from raylite.client.admin.replicas import start_replicas
from raylite.client.admin.running_queries import cancel_query, fetch_running_queries
from raylite.client.features.usage.report import fetch_usage
from raylite.client.handle_router import HandleRouter, attached_router
from raylite.client.moments import format_time_us, parse_period_us
from raylite.client.regions import check_region_is_known
from raylite.client.runtime import Runtime, client_region
from raylite.policies.placement.location import describe_entry
from raylite.policies.placement.replication import ReplicationSetting
from raylite.protocol import limits, tokens
from raylite.protocol import operations as ops
from raylite.protocol.catalogue import DatabaseEntry, DatabaseInfo, DatabasePage, describe_database
from raylite.protocol.errors import (
    DatabaseExists,
    DatabaseNotFound,
    Error,
    NoQuorum,
    OutcomeUnknown,
    Unavailable,
    Unreachable,
)
from raylite.protocol.features.erasure import Erasure
from raylite.protocol.features.usage import Usage, UsageQuery, UsageRows
from raylite.protocol.names import format_database_uuid
from raylite.protocol.patterns import checked_token_pattern, name_matches_glob
from raylite.protocol.status import RunningQueries
from raylite.runtime.platform.machine import boottime, token_hex, wall_us
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.actors import RegistryMethods
from raylite.runtime.ports.listing import fetch_database_page
from raylite.runtime.ports.rpc import outcome_unknown_if_unreachable

ResultT = TypeVar("ResultT")

_USAGES_PER_REQUEST: Final = 50


async def ask_registry(runtime: Runtime, ask: Callable[[RegistryMethods], Awaitable[ResultT]]) -> ResultT:
    """Make a call that is safe to repeat. Retry for a limited time while the registry is away or has no quorum."""
    until = boottime() + limits.ACTOR_START_TIMEOUT_SECONDS
    return await retry(
        lambda: ask(runtime.actor_client.registry_proxy(max(0.1, until - boottime()))), _patience(runtime)
    )


def _patience(runtime: Runtime) -> dict[type[Exception], float]:
    seconds = limits.ACTOR_START_TIMEOUT_SECONDS
    return {NoQuorum: min(runtime.settings.config.query_seconds, seconds), Unreachable: seconds}


class RegistryAdmin:
    """An `Admin` for a process that has joined the cluster.

    Args:
        get_runtime: Returns the running event loop's connections.
        region: The caller's region. The default is the region of this process's node.
    """

    def __init__(self, get_runtime: Callable[[], Awaitable[Runtime]], region: str = "") -> None:
        self._get_runtime = get_runtime
        self._region = region

    @classmethod
    def of(cls, router: HandleRouter) -> Self:
        """Return the `Admin` that shares a handle's connections."""
        return cls(router.get_or_attach_runtime, router.chosen_region)

    async def open(self, name: str, database_id: str) -> tuple[HandleRouter, Self]:
        router = attached_router(await self._get_runtime(), name, self._region)
        return router, self.of(router)

    async def send(self, operation: ops.Operation[ResultT]) -> ResultT:
        return cast("ResultT", await self._perform(await self._get_runtime(), operation))

    async def _perform(self, runtime: Runtime, operation: ops.Operation[Any]) -> object:  # noqa: PLR0912 - one case each
        """Handle the operations that involve more than one call. The registry handles all others."""
        match operation:
            case ops.GetStatus():
                return await _get_status(runtime, operation)
            case ops.StartReplicas():
                return await start_replicas(runtime, await _look_up(runtime, operation))
            case ops.ListDatabases():
                return await _list_databases(runtime, operation)
            case ops.GetUsage(since, until):
                entry = await _look_up(runtime, operation)
                return (await _read_usage(runtime, {entry.database_id: entry.name}, since, until))[0]
            case ops.ListUsage():
                return await _list_usage(runtime, operation)
            case ops.GetBookmark(time_us):
                return await (await _primary(runtime, operation)).bookmark_at_time(time_us)
            case ops.GetSpan():
                return await (await _primary(runtime, operation)).span()
            case ops.Verify():
                return await (await _primary(runtime, operation)).verify()
            case ops.Restore(bookmark):
                return await (await _primary(runtime, operation)).restore(bookmark)
            case ops.ListCommits(since, since_us, until, limit):
                return await (await _primary(runtime, operation)).commits(since, since_us, until, limit)
            case ops.Diff(start, end, rows):
                return await (await _primary(runtime, operation)).diff(start, end, rows)
            case ops.Undo(start, end, exclude, rows, dry_run):
                return await (await _primary(runtime, operation)).undo(start, end, exclude, rows, dry_run)
            case ops.Fork():
                return await _fork(runtime, operation)
            case ops.DeleteDatabase() | ops.EraseDatabase() | ops.RenameDatabase():
                return await _take_name_away(runtime, operation)
            case ops.CreateToken():
                return await _create_token(runtime, operation)
            case ops.ListTokens():
                return await _list_tokens(runtime, operation)
            case ops.RevokeToken() if operation.database or operation.pattern:
                operation = replace(operation, database_id=(await _token_target(runtime, operation))[1])
            case ops.ListQueries(pattern):
                return RunningQueries(await fetch_running_queries(runtime.actor_client.call, pattern))
            case ops.CancelQuery(number, pattern):
                return await cancel_query(runtime.actor_client.call, number, pattern)
            case ops.GetAccess():
                return tokens.Grant(tokens.Scope.ADMIN, "")
            case ops.CreateDatabase():
                for region in ReplicationSetting.parse(operation.replication).regions:
                    await check_region_is_known(runtime.settings, region)
                operation = replace(operation, near=self._region or client_region(runtime.settings))
        return await _send_to_registry(runtime, operation)


async def _send_to_registry(runtime: Runtime, operation: ops.Operation[ResultT]) -> ResultT:
    if operation.effect is ops.Effect.READS:
        return await ask_registry(runtime, lambda registry: registry.administer(operation))
    doubt: OutcomeUnknown | None = None

    async def attempt() -> ResultT:
        nonlocal doubt
        try:
            with outcome_unknown_if_unreachable(operation.subject):
                return await runtime.actor_client.registry_proxy(operation.seconds).administer(operation)
        except OutcomeUnknown as error:
            doubt = error
            raise
        except Unavailable as error:
            if doubt is None:
                raise
            raise doubt from error  # an earlier attempt may have made the change

    is_repeatable = operation.effect is ops.Effect.SETS
    return await retry(attempt, {OutcomeUnknown: operation.seconds / 2 if is_repeatable else 0.0})


async def _take_name_away(runtime: Runtime, operation: ops.Operation[Any]) -> object:
    """Drop the name's route at once, before the routing actor reports the change."""
    result = await _send_to_registry(runtime, operation)
    runtime.routing_table_watcher.forget_deleted_database(
        result.name if isinstance(result, Erasure) else operation.database
    )
    return result


def _check_id(operation: ops.Operation[Any], entry: DatabaseEntry) -> None:
    if operation.database_id not in ("", entry.database_id):
        raise DatabaseNotFound(operation.database)


async def _look_up(runtime: Runtime, operation: ops.Operation[Any]) -> DatabaseEntry:
    entry = await ask_registry(runtime, lambda registry: registry.lookup(operation.database))
    _check_id(operation, entry)
    return entry


async def _name_and_id(runtime: Runtime, operation: ops.Operation[Any]) -> tuple[str, str]:
    """A handle knows its id, so its calls to a primary need no registry."""
    if operation.database_id:
        return operation.database, operation.database_id
    entry = await _look_up(runtime, operation)
    return entry.name, entry.database_id


async def _primary(runtime: Runtime, operation: ops.Operation[Any]) -> PrimaryCaller:
    return PrimaryCaller(runtime, *await _name_and_id(runtime, operation))


async def _get_status(runtime: Runtime, operation: ops.GetStatus) -> DatabaseInfo:
    entry, where = await ask_registry(runtime, lambda registry: registry.location_status(operation.database))
    _check_id(operation, entry)
    placements = () if entry.is_hibernating else (entry.route.primary, *entry.route.replicas)
    for one in placements:
        runtime.actor_client.cache_host_of_actor(one.actor, one.host_actor)
    actors = await fetch_actor_statuses([one.actor for one in placements], runtime.actor_client.call)
    return describe_database(entry, where, actors)


async def _list_databases(runtime: Runtime, operation: ops.ListDatabases) -> DatabasePage:
    fetch = partial(
        fetch_database_page,
        runtime.actor_client.call,
        operation.pattern,
        after=operation.after,
        limit=operation.limit,
        offset=operation.offset,
        awake=operation.awake,
        seconds=operation.seconds,
    )
    page = await retry(fetch, _patience(runtime))
    return DatabasePage(
        tuple(describe_entry(one, runtime.settings) for one in page.entries), page.total_matches
    )


async def _read_usage(
    runtime: Runtime, names_by_id: Mapping[str, str], since: str, until: str
) -> list[Usage]:
    async def read(queries: Sequence[UsageQuery]) -> list[UsageRows]:
        return await ask_registry(runtime, lambda registry: registry.read_usage(queries))

    return await fetch_usage(read, names_by_id, *parse_period_us(since or None, until or None))


async def _list_usage(runtime: Runtime, operation: ops.ListUsage) -> list[Usage]:
    found: list[Usage] = []
    while True:
        listing = ops.ListDatabases(
            operation.pattern, found[-1].database if found else "", _USAGES_PER_REQUEST
        )
        names_by_id = {
            one.database_id: one.name for one in (await _list_databases(runtime, listing)).databases
        }
        if not names_by_id:
            return found
        found += await _read_usage(runtime, names_by_id, operation.since, operation.until)


async def _fork(runtime: Runtime, operation: ops.Fork) -> ops.Forked:
    """The primary makes the copy, and the registry then records its name. A copy without a name is removed later."""
    name = operation.name
    with suppress(DatabaseNotFound):
        await ask_registry(runtime, lambda registry: registry.lookup(name))
        raise DatabaseExists(name)
    parent, parent_id = await _name_and_id(runtime, operation)
    fork_id, origin = await PrimaryCaller(runtime, parent, parent_id).fork(operation.bookmark)
    with outcome_unknown_if_unreachable(operation.subject):
        registry = runtime.actor_client.registry_proxy(operation.seconds)
        entry = await registry.create_fork(
            name, parent_id, fork_id, origin, operation.placement, operation.limits
        )
    with suppress(Error):  # the fork exists, and its first query reports any problem
        await wait_while_downloading(runtime.actor_client.call, entry.route.primary.actor)
    runtime.routing_table_watcher.cache_route_from_registry(entry)
    return ops.Forked(name, format_database_uuid(entry.database_id), entry.limits.values)


async def _token_target(runtime: Runtime, operation: ops.TokenOperation) -> tuple[str, str]:
    """Return the name and the id of the tokens' database. A pattern, or "" for all, takes the place of both."""
    if operation.pattern:
        return operation.pattern, checked_token_pattern(operation.pattern)
    entry = await _look_up(runtime, operation) if operation.database else None
    return (entry.name, entry.database_id) if entry else ("", "")


async def _create_token(runtime: Runtime, operation: ops.CreateToken) -> tokens.NewToken:
    """The secret is made here, so that only its digest crosses the cluster's network."""
    database, database_id = await _token_target(runtime, operation)
    secret = token_hex(tokens.TOKEN_SECRET_LENGTH_BYTES)
    now_us = wall_us()
    token = tokens.Token(
        token_hex(tokens.TOKEN_ID_BYTES),
        operation.name,
        tokens.secret_digest(secret),
        tokens.parse_scope(operation.scope),
        database_id,
        now_us,
        now_us + round(operation.days * tokens.MICROSECONDS_PER_DAY) if operation.days else 0,
    )
    with outcome_unknown_if_unreachable(operation.subject):
        registry = runtime.actor_client.registry_proxy(operation.seconds)
        token = await registry.add_api_token(token, operation.creator_id, operation.replace)
    details = asdict(_describe_token(token, database))
    return tokens.NewToken(**details, token=tokens.format_token(token.token_id, secret))


async def _list_tokens(runtime: Runtime, operation: ops.ListTokens) -> list[tokens.TokenInfo]:
    _, database_id = await _token_target(runtime, operation)
    page = await ask_registry(
        runtime, lambda registry: registry.tokens(database_id, operation.after, operation.limit)
    )
    # The caller may have access to the pattern alone, and a database may have left it.
    return [
        _describe_token(token, name if name_matches_glob(name, operation.pattern) else "")
        for token, name in page
    ]


def _describe_token(token: tokens.Token, database: str) -> tokens.TokenInfo:
    expires = format_time_us(token.expires_us) if token.expires_us else None
    return tokens.TokenInfo(
        token.name, token.scope, database or token.database_id, format_time_us(token.created_us), expires
    )
