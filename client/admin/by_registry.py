"""Implements `Admin` inside the cluster, with calls to the registry and to primaries."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Self, TypeVar, cast

from msgspec.structs import replace

from raylite.client.admin import primaries, replicas, reports, running_queries, tokens
from raylite.client.admin.registry_calls import ask_registry, change_catalogue
from raylite.client.handle_router import HandleRouter, attached_router
from raylite.client.regions import check_region_is_known
from raylite.client.runtime import Runtime, client_region
from raylite.policies.placement.replication import ReplicationSetting
from raylite.protocol import operations as ops
from raylite.protocol.features.erasure import Erasure
from raylite.protocol.tokens import Grant, Scope
from raylite.runtime.ports.registry import FindDatabaseId

ResultT = TypeVar("ResultT")


async def _get_access(_runtime: Runtime, _operation: ops.GetAccess) -> Grant:
    return Grant(Scope.ADMIN, "")


CLIENT_HANDLERS: Final[
    Mapping[type[ops.AdminOperation[Any]], Callable[[Runtime, Any], Awaitable[object]]]
] = {
    ops.GetStatus: reports.get_status,
    ops.ListDatabases: reports.list_databases,
    ops.GetUsage: reports.get_usage,
    ops.ListUsage: reports.list_usage,
    ops.GetBookmark: primaries.get_bookmark,
    ops.GetSpan: primaries.get_span,
    ops.Verify: primaries.verify,
    ops.ListCommits: primaries.list_commits,
    ops.Diff: primaries.diff,
    ops.Undo: primaries.undo,
    ops.Restore: primaries.restore,
    ops.Fork: primaries.fork,
    ops.StartReplicas: replicas.start_replicas,
    ops.ListQueries: running_queries.list_queries,
    ops.CancelQuery: running_queries.cancel_query,
    ops.CreateToken: tokens.create_token,
    ops.ListTokens: tokens.list_tokens,
    ops.GetAccess: _get_access,
}
"""The operations that take several calls, or calls to other actors. The registry handles all others."""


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

    async def send(self, operation: ops.AdminOperation[ResultT]) -> ResultT:
        runtime = await self._get_runtime()
        if handler := CLIENT_HANDLERS.get(type(operation)):
            return cast("ResultT", await handler(runtime, operation))
        if operation.effect is ops.Effect.READS:
            return await ask_registry(runtime, operation)
        result = await change_catalogue(runtime, await self._complete(runtime, operation), operation.subject)
        if isinstance(operation, ops.DeleteDatabase | ops.EraseDatabase | ops.RenameDatabase):
            # Drop the name's route at once, before the routing actor reports the change.
            name = result.name if isinstance(result, Erasure) else operation.database
            runtime.routing_table_watcher.forget_deleted_database(name)
        return cast("ResultT", result)

    async def _complete(
        self, runtime: Runtime, operation: ops.AdminOperation[Any]
    ) -> ops.AdminOperation[Any]:
        """Fill in the fields that users do not set."""
        if isinstance(operation, ops.CreateDatabase):
            for region in ReplicationSetting.parse(operation.replication).regions:
                await check_region_is_known(runtime.settings, region)
            return replace(operation, near=self._region or client_region(runtime.settings))
        if isinstance(operation, ops.EraseDatabase | ops.RenameDatabase) and not operation.database_id:
            # These can outlast a registry that moves. The id makes them repeatable.
            found = await ask_registry(runtime, FindDatabaseId(operation.database))
            if isinstance(operation, ops.RenameDatabase):
                return replace(operation, database_id=found)
            return replace(operation, database=found or operation.database)
        if isinstance(operation, ops.RevokeToken) and (operation.database or operation.pattern):
            return replace(operation, database_id=(await tokens.token_target(runtime, operation))[1])
        return operation
