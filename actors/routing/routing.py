"""The routing actor, which passes the registry's routes and the health of primaries and replicas on to clients.

It is on no query's path. A client subscribes to the databases that it uses, and long-polls for their changes.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence

from raylite.actors.routing.health import HealthMonitor
from raylite.actors.routing.subscriptions import ClientRouteSubscriptions
from raylite.protocol.catalogue import RouteEntry, RoutingTable
from raylite.protocol.routes import RouteChanges, replicas_and_primary
from raylite.runtime.ports.cluster import RoutingActorEnvironment
from raylite.runtime.stream.handshake import Endpoint


class Routing:
    """The actor that tells clients where the primary and replicas of each non-hibernating database run.

    The registry publishes these routes again after a restart of this actor.
    """

    def __init__(self, environment: RoutingActorEnvironment) -> None:
        self._actor_environment = environment
        self._routes: dict[str, RouteEntry] = {}
        self._table_version = 0
        self._has_had_whole_table = False
        self._awaited_names: set[str] = set()  # the earlier routes that a whole table has not named yet
        self._pickled_policy = b""
        self._policy_failure = ""
        self._avoided_replicas: frozenset[str] = frozenset()
        self._subscriptions = ClientRouteSubscriptions()
        self._health_monitor = HealthMonitor(
            environment.actor_client,
            self._subscriptions.notify_route_changes,
            self._subscriptions.notify_all_subscribers,
        )
        loop = asyncio.get_running_loop()
        self._policy_load_task = loop.create_task(self._load_routing_policy())
        self._health_monitor_task = loop.create_task(self._health_monitor.run())
        for task in (self._policy_load_task, self._health_monitor_task):
            task.add_done_callback(self._crash_on_error)

    def __repr__(self) -> str:
        return "routing"

    async def publish(self, table: RoutingTable) -> None:
        """Apply a whole routing table, or a delta, from the registry.

        Ignore it if it is not newer than the current table, or is a delta from any other version than that.
        """
        if table.version <= self._table_version or table.base_version not in (
            0,
            self._table_version,
        ):
            return
        self._table_version = table.version
        if table.avoided_replicas != self._avoided_replicas:
            self._avoided_replicas = table.avoided_replicas
            self._subscriptions.notify_all_subscribers()
        if not table.base_version:
            self._awaited_names = set(self._routes)
        self._awaited_names.difference_update(table.routes)
        gone = [*table.removed_databases]
        if not table.has_more:
            gone += sorted(self._awaited_names)
            self._awaited_names = set()
            if not self._has_had_whole_table:
                self._has_had_whole_table = True
                self._subscriptions.notify_all_subscribers(routes=True)
        changed = [name for name, route in table.routes.items() if self._routes.get(name) != route]
        for name in changed:
            self._routes[name] = table.routes[name]
            self._health_monitor.watch_actors_in_route(table.routes[name])
        removed = [name for name in gone if self._routes.pop(name, None) is not None]
        for name in removed:
            self._health_monitor.forget_database(name)
        self._subscriptions.notify_route_changes((*changed, *removed))

    async def routing_table_version(self) -> int:
        """Return the version of the last routing table received from the registry, or 0 if none has arrived."""
        return self._table_version

    async def pickled_policy(self) -> bytes:
        """Return the routing policy for the standby, or b"" for the default."""
        await asyncio.shield(self._policy_load_task)
        return self._pickled_policy

    async def set_policy(self, policy: bytes) -> None:
        """Store a pickled routing policy and send it to every client. b"" selects the default."""
        await asyncio.shield(self._policy_load_task)
        await self._actor_environment.store_routing_policy(policy)
        self._pickled_policy = policy
        self._policy_failure = ""
        self._subscriptions.notify_all_subscribers(policy=True)

    async def report_policy_failure(self, policy: bytes, problem: str) -> None:
        """Record that a pickled routing policy has failed in a client, unless the policy has been replaced."""
        if policy == await self.pickled_policy():
            self._policy_failure = problem

    async def policy_and_failure(self) -> tuple[bytes, str]:
        """Return the pickled routing policy, or b"" for the default, and its latest failure or ""."""
        return await self.pickled_policy(), self._policy_failure

    async def pid(self) -> int:
        """Return the id of the actor's process."""
        return os.getpid()

    async def look_up_actor_endpoint(self, actor: str) -> Endpoint:
        """Return where an actor listens, for a process that cannot look the actor up because Ray's head is down."""
        return await self._actor_environment.actor_client.ask_actor_for_endpoint(actor)

    async def update_route_subscription(
        self, subscription: str, sequence: int, add: Sequence[str], remove: Sequence[str]
    ) -> None:
        """Change the set of databases whose route changes a client receives.

        `sequence` numbers the client's requests, so that an out-of-order one is ignored. The next `watch`
        returns the routes of the added databases.
        """
        self._subscriptions.update_subscription(subscription, sequence, add, remove)

    async def watch(self, subscription: str = "", version: int = 0) -> RouteChanges:
        """Wait up to `ROUTE_LONG_POLL_SECONDS` for changes to a client's subscribed routes, and return them.

        `version` is the number of the last response that the client received. If the id `subscription` is
        unknown, respond at once with the id of a new, empty subscription.
        """
        await asyncio.shield(self._policy_load_task)
        subscriber = self._subscriptions.renew_or_create_subscription(subscription)
        await subscriber.wait_for_change(version)
        names = subscriber.take_changed_databases(version)
        # Before the end of the first table, a missing route says nothing about the database.
        routes = {
            name: self._routes.get(name)
            for name in names
            if self._has_had_whole_table or name in self._routes
        }
        actors = (copy.actor for route in routes.values() if route for copy in replicas_and_primary(route))
        health = {
            actor: self._health_monitor.health_by_actor[actor]
            for actor in actors
            if actor in self._health_monitor.health_by_actor
        }
        policy = self._pickled_policy if subscriber.needs_routing_policy else None
        subscriber.needs_routing_policy = False
        return RouteChanges(
            subscriber.id,
            subscriber.last_response_version,
            policy,
            routes,
            health,
            self._health_monitor.silent_hosts,
            self._avoided_replicas,
        )

    async def stop(self) -> None:
        """Stop the background tasks."""
        self._health_monitor_task.cancel()
        self._policy_load_task.cancel()
        await asyncio.gather(self._health_monitor_task, self._policy_load_task, return_exceptions=True)

    async def _load_routing_policy(self) -> None:
        self._pickled_policy = await self._actor_environment.load_routing_policy()

    def _crash_on_error(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._actor_environment.crash_and_restart_actor(error)
