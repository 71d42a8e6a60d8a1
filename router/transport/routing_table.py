"""The routes of the databases that a client uses.

Routes have two sources, whose responses have no common order. The registry is always current, and gives the first
route. The routing actor sends changes, but may be behind. A change that contradicts a recent response of the registry
is therefore a route conflict: it is not applied, and the registry is asked again.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import socket
import warnings
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

from raylite.policies.routing import Nearest, RoutingPolicy
from raylite.protocol import limits
from raylite.protocol.catalogue import ActorPlacement, DatabaseEntry, RouteEntry
from raylite.protocol.errors import DatabaseNotFound, Error, Unavailable, Unreachable
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.routes import MAX_CACHED_ROUTES_PER_CLIENT, RouteChanges, replicas_and_primary
from raylite.protocol.status import ActorHealth
from raylite.protocol.system import ROUTING_ACTOR_NAME, Settings, primary_actor_name
from raylite.router import backends
from raylite.router.query.calling_thread import call_soon_unless_closed
from raylite.router.transport.custom_policy import CustomPolicy
from raylite.router.transport.lookup_budget import RegistryLookupBudget
from raylite.router.transport.route_feed import RouteSubscription
from raylite.runtime.ports.actors import RoutingActorMethods
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.registry import LookUp, Wake
from raylite.runtime.ports.rpc import make_actor_proxy

PREFER_REGISTRY_ROUTE_SECONDS: Final = 2.0
"""How long after a registry response a different route from the routing actor is suspected of being stale.

This holds even if the routing actor has sent a matching route in between.
"""
ROUTE_CONFLICT_CHECK_DELAY_SECONDS: Final = 0.25
"""How long to let the routing actor catch up before the registry is asked which of two routes is current."""
MIN_ROUTE_RECHECK_INTERVAL_SECONDS: Final = 1.0
"""The shortest time between two lookups of a database that keeps failing."""
HIBERNATING_NAME_SECONDS: Final = 1.0
"""How long the id of a hibernating database counts as known. No route change announces its deletion."""
MAX_REGISTRY_LOOKUPS_IN_FLIGHT: Final = 32
"""Maximum number of route lookups (`Wake`) that one client has in flight."""


class CachedRouteState:
    """A client's routing state for one database.

    Routes come from two sources: lookups in the registry, and updates from the routing actor.
    Other threads may read `route` and `health_by_actor`, and set `is_recently_used`.

    Attributes:
        route: The route in use, or None if the database must be looked up.
        health_by_actor: The health of the route's primary and replicas. It is replaced, never changed.
        is_recently_used: Whether the route was ranked or looked up since it last came up for eviction.
        routing_actor_contradicts_registry: Whether the two sources disagree, so that `route` is waiting to
            be checked with the registry again.
        last_route_from_routing_actor: The route in the routing actor's latest update.
        routing_actor_update_count: The number of such updates for this database.
        is_confirmed_by_routing_actor: Whether that actor has agreed with the registry's last response.
        registry_responded_at: The time of that response.
        hibernating_id: The database's id if that response said that it hibernates, and it has had no route since.
        registry_lookup_task: The `Wake` in flight.
        failed_primary: The primary whose failure caused the last lookup, until the database responds.
        next_registry_recheck_at: The earliest time for another such lookup.
        may_skip_backoff_again_at: The earliest time at which another query may retry at once because its
            route was removed.
        route_change_future: Completes at the next change of `route`, or when a lookup succeeds.
    """

    route: RouteEntry | None = None
    health_by_actor: Mapping[str, ActorHealth] = {}
    is_recently_used = routing_actor_contradicts_registry = False
    last_route_from_routing_actor: RouteEntry | None = None
    routing_actor_update_count = 0
    hibernating_id = ""
    is_confirmed_by_routing_actor = True
    registry_responded_at = next_registry_recheck_at = may_skip_backoff_again_at = -math.inf
    registry_lookup_task: asyncio.Task[RouteEntry] | None = None
    failed_primary: ActorPlacement | None = None
    route_change_future: asyncio.Future[None] | None = None


class RoutingTableWatcher:
    """Keeps the routes of a client's most recently used databases up to date.

    It holds at most `MAX_CACHED_ROUTES_PER_CLIENT` routes, and belongs to one event loop.

    Attributes:
        route_records_by_name: The records by database name. Any thread may look one up.
        routing_policy: The routing policy.
        avoided_processes: The processes whose guests count as down.
        departure_listeners: Called with the name of a primary or replica that has moved, or whose node has failed.
        route_change_listeners: Called with a database's name after its record has changed, and with None
            after a change that affects all databases.
    """

    def __init__(self, settings: Settings, peers: PeerActorClient) -> None:
        self._settings = settings
        self._actor_client = peers
        self._loop = asyncio.get_running_loop()
        self.route_records_by_name: dict[str, CachedRouteState] = {}
        self.routing_policy: RoutingPolicy = Nearest(settings.regions)
        self.avoided_processes: frozenset[str] = frozenset()
        self.route_change_listeners: list[Callable[[str | None], None]] = []
        self.departure_listeners: list[Callable[[str], None]] = []
        self._avoided_replicas: frozenset[str] = frozenset()
        self._pickled_policy = b""
        self._records_by_id: dict[str, CachedRouteState] = {}
        self._hibernating = BoundedStringKeyCache[RouteEntry](MAX_CACHED_ROUTES_PER_CLIENT // 10)
        self._recently_used: deque[str] = deque()
        self._evictable: deque[str] = deque()
        self._conflict_checks: OrderedDict[str, float] = OrderedDict()
        self._conflict_found = asyncio.Event()
        self._lookup_budget = RegistryLookupBudget()
        self._lookup_slots = asyncio.Semaphore(MAX_REGISTRY_LOOKUPS_IN_FLIGHT)
        self._files_closed_at = -math.inf
        self._subscription = RouteSubscription(
            peers.call, self.route_records_by_name.keys(), self._apply_route_changes
        )
        self._background_tasks: dict[asyncio.Task[Any], None] = {
            self._loop.create_task(work): None
            for work in (
                self._subscription.poll_route_changes_forever(),
                self._subscription.send_subscription_updates(),
                self._resolve_route_conflicts(),
                *(() if settings.simulated_region_names else (peers.standby.follow(),)),
            )
        }

    @property
    def is_receiving_route_changes(self) -> bool:
        """Whether the last poll of the routing actor succeeded."""
        return self._subscription.is_connected

    def cached_route(self, name: str) -> RouteEntry | None:
        """Return the cached route for a database id or name.

        Return None if there is none, or if the registry and the routing actor disagree about it.
        """
        record = self._records_by_id.get(name) or self.route_records_by_name.get(name)
        return None if record is None or record.routing_actor_contradicts_registry else record.route

    def cache_route_from_registry(self, entry: DatabaseEntry) -> None:
        """Cache the route in a catalog entry from the registry, so that the database's first query needs no lookup."""
        record = self._get_or_create_route_record(entry.name)
        self._apply_registry_route(entry.name, record, _route_from_catalog_entry(entry))
        if entry.is_hibernating:
            record.hibernating_id = entry.database_id
            for key in entry.name, entry.database_id:
                self._hibernating.put(key, entry.route)

    def known_database(
        self, name: str, max_age_seconds: float = HIBERNATING_NAME_SECONDS
    ) -> RouteEntry | None:
        """Return `cached_route`, or the name and id of a hibernating database that has just been looked up.

        A connection, its token's check and its first query thus share one lookup. Only the query wakes the database.
        """
        if route := self.cached_route(name):
            return route
        found = self._hibernating.get(name)
        record = self.route_records_by_name.get(found.name) if found else None
        if found is None or record is None or record.hibernating_id != found.database_id:
            return None
        return found if self._loop.time() < record.registry_responded_at + max_age_seconds else None

    def forget_deleted_database(self, name: str) -> None:
        """Drop the route of a database that this client has deleted, before the routing actor reports that."""
        if (record := self.route_records_by_name.get(name)) is not None:
            self._apply_registry_route(name, record, None)

    async def get_route(self, name: str) -> RouteEntry:
        """Return a database's route. Without one, ask the registry to wake the database.

        Raises:
            DatabaseNotFound: The database does not exist.
            Unreachable: Neither the registry nor the routing actor gave a route.
        """
        record = self._get_or_create_route_record(name)
        if record.route is not None and not self.is_receiving_route_changes:  # changes are being missed
            is_old = self._loop.time() - record.registry_responded_at > MIN_ROUTE_RECHECK_INTERVAL_SECONDS
            if is_old and (lookup := self._recheck_route_with_registry(name, record)) is not None:
                await asyncio.wait([lookup], timeout=limits.ROUTE_LOOKUP_TIMEOUT_SECONDS)
        route = record.route or await self._wait_for_initial_route(name, record)
        self._remember_processes_of_route(route)
        return route

    async def wait_for_route_change(self, name: str, seconds: float, *, had_route: bool) -> None:
        """Wait at most `seconds` for a new route to an unresponsive database.

        Also look up the route in the registry, if the rate limit for lookups allows it.
        """
        record = self._get_or_create_route_record(name)
        now = self._loop.time()
        if record.route is None and had_route and now >= record.may_skip_backoff_again_at:
            # The route has just been withdrawn, so `get_route` wakes it.
            record.may_skip_backoff_again_at = now + MIN_ROUTE_RECHECK_INTERVAL_SECONDS
            return
        self._recheck_route_with_registry(name, record)
        await asyncio.wait([self._next_route_change_future(record)], timeout=seconds)

    def on_database_reachable_again(self, name: str) -> None:
        """Record that a database has responded again, so that its next failure causes a registry lookup at once."""
        record = self.route_records_by_name.get(name)
        if record is not None and record.failed_primary is not None:
            self._lookup_budget.refund_rate_limit_token(record.failed_primary)
            record.failed_primary = None
            record.next_registry_recheck_at = -math.inf

    async def report_unresponsive_primary(self, name: str) -> None:
        """Report an unresponsive primary to the registry, unless its process has just been reported. Never raise."""
        record = self._get_or_create_route_record(name)
        # Without a route, all queries that wait for a late registry get here.
        process = record.route.primary.process if record.route else primary_actor_name(name)
        if self._lookup_budget.admit_unresponsive_primary_report(process, self._loop.time()):
            # The database may be hibernating.
            await asyncio.wait([self._start_or_join_registry_lookup(name, record)])
            await self._actor_client.report_primary_missing(name)

    async def close(self) -> None:
        """Stop polling, and cancel all lookups."""
        for task in self._background_tasks:
            task.cancel()
        await asyncio.gather(*self._background_tasks, return_exceptions=True)

    # Records

    def _get_or_create_route_record(self, name: str) -> CachedRouteState:
        record = self.route_records_by_name.get(name)
        if record is None:
            self._evict_route_if_cache_full()
            record = self.route_records_by_name[name] = CachedRouteState()
            self._recently_used.append(name)
            self._subscription.on_database_added_or_removed(name)
        record.is_recently_used = True
        return record

    def _evict_route_if_cache_full(self) -> None:
        """Evict one database's route if the cache is full, in approximate LRU order.

        Database names move from a queue of recently used ones to a queue of eviction candidates, each half the
        cache's size. A candidate that is used before it reaches the front returns to the first queue.
        """
        while True:
            while len(self._recently_used) >= MAX_CACHED_ROUTES_PER_CLIENT // 2:
                self._evictable.append(name := self._recently_used.popleft())
                self.route_records_by_name[name].is_recently_used = False
                # The next query ranks the route again, and so marks it as used.
                self._notify_route_change_listeners(name)
            if len(self.route_records_by_name) < MAX_CACHED_ROUTES_PER_CLIENT:
                return
            record = self.route_records_by_name[name := self._evictable.popleft()]
            if record.is_recently_used:
                self._recently_used.append(name)
                continue
            self._set_route(name, record, None)
            del self.route_records_by_name[name]
            self._conflict_checks.pop(name, None)
            self._subscription.on_database_added_or_removed(name)

    def _set_route(self, name: str, record: CachedRouteState, route: RouteEntry | None) -> None:
        if route != record.route:
            if record.route is not None and self._records_by_id.get(record.route.database_id) is record:
                del self._records_by_id[record.route.database_id]
            if record.route is not None and route is not None:
                current = replicas_and_primary(route)
                self._notify_departures(
                    one.actor for one in replicas_and_primary(record.route) if one not in current
                )
            record.route = route
            record.hibernating_id = ""
            if route is not None:
                self._records_by_id[route.database_id] = record
                self._remember_processes_of_route(route)
            _wake_route_change_waiters(record)
        self._notify_route_change_listeners(name)

    def _notify_departures(self, actors: Iterable[str]) -> None:
        for actor in actors:
            for listener in self.departure_listeners:
                listener(actor)

    def _remember_processes_of_route(self, route: RouteEntry) -> None:
        for copy in replicas_and_primary(route):
            self._actor_client.cache_process_of(copy.actor, copy.process)

    def _notify_route_change_listeners(self, name: str | None) -> None:
        for listener in self.route_change_listeners:
            listener(name)

    def _next_route_change_future(self, record: CachedRouteState) -> asyncio.Future[None]:
        if record.route_change_future is None:
            record.route_change_future = self._loop.create_future()
        return record.route_change_future

    # The registry

    async def _wait_for_initial_route(self, name: str, record: CachedRouteState) -> RouteEntry:
        """Wait for a database's initial route, from the registry or the routing actor, whichever responds first."""
        lookup = self._start_or_join_registry_lookup(name, record)
        while record.route is None and not lookup.done():
            either: list[asyncio.Future[Any]] = [lookup, self._next_route_change_future(record)]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if record.route is not None:
            return record.route
        if lookup.cancelled():
            raise Unreachable(f"database {name!r}", "the client shut down before the database was found")
        if isinstance(lookup.exception(), Unavailable) and not record.routing_actor_update_count:
            await asyncio.wait(
                [self._next_route_change_future(record)], timeout=limits.ROUTE_LOOKUP_TIMEOUT_SECONDS
            )
        return record.route or lookup.result()

    def _recheck_route_with_registry(
        self, name: str, record: CachedRouteState
    ) -> asyncio.Task[RouteEntry] | None:
        """Start a registry lookup for a cached route that may be stale, and return the lookup's task.

        Return None if no route is cached, a lookup is already running, or the rate limit forbids one.
        """
        route = record.route
        now = self._loop.time()
        if route is None or record.registry_lookup_task is not None or now < record.next_registry_recheck_at:
            return None
        if not self._lookup_budget.try_take_token(route.primary, now):
            return None
        record.failed_primary = route.primary
        record.next_registry_recheck_at = now + MIN_ROUTE_RECHECK_INTERVAL_SECONDS
        return self._start_or_join_registry_lookup(name, record)

    def _start_or_join_registry_lookup(self, name: str, record: CachedRouteState) -> asyncio.Task[RouteEntry]:
        """Return the task that looks up a database's route in the registry, and start it if none is running.

        All queries for the database share the task, and it continues if a query stops waiting.
        """

        def ended(task: asyncio.Task[RouteEntry]) -> None:
            del self._background_tasks[task]
            if not task.cancelled():
                task.exception()  # every waiter may have left

        if record.registry_lookup_task is None:
            record.registry_lookup_task = self._loop.create_task(
                self._wake_database_and_fetch_route(name, record)
            )
            self._background_tasks[record.registry_lookup_task] = None
            record.registry_lookup_task.add_done_callback(ended)
        return record.registry_lookup_task

    async def _wake_database_and_fetch_route(self, name: str, record: CachedRouteState) -> RouteEntry:
        try:
            async with asyncio.timeout(2 * limits.ACTOR_CALL_TIMEOUT_SECONDS), self._lookup_slots:
                entry = await self._actor_client.registry.perform(Wake(name))
        except TimeoutError:
            raise Unreachable(
                "the registry", "timed out waiting for the lookups of other databases"
            ) from None
        except DatabaseNotFound:
            self._apply_registry_route(name, record, None)
            raise
        except Unavailable:
            is_useless = record.route is None or record.failed_primary is not None
            if (
                is_useless
                and record.last_route_from_routing_actor is not None
                and self.route_records_by_name.get(name) is record
            ):
                self._set_route(name, record, record.last_route_from_routing_actor)
            raise
        finally:
            record.registry_lookup_task = None
        self._apply_registry_route(name, record, entry.route)
        _wake_route_change_waiters(record)  # a database that has woken in the same place has the same route
        return entry.route

    def _apply_registry_route(self, name: str, record: CachedRouteState, route: RouteEntry | None) -> None:
        """Cache the route that the registry returned for a database, or None if the database has no route.

        If the routing actor last sent a different route, either may be stale, so schedule another lookup.
        """
        if self.route_records_by_name.get(name) is not record:  # it was evicted during the call
            return
        record.registry_responded_at = self._loop.time()
        record.hibernating_id = ""
        record.is_confirmed_by_routing_actor = (
            record.routing_actor_update_count > 0 and record.last_route_from_routing_actor == route
        )
        record.routing_actor_contradicts_registry = False
        if record.routing_actor_update_count and not record.is_confirmed_by_routing_actor:
            # The response may be the older of the two.
            self._schedule_route_conflict_check(name)
        self._set_route(name, record, route)

    # The routing actor

    def _apply_route_changes(self, changes: RouteChanges) -> None:
        # An unchanged policy is loaded again too, because the routing actor has forgotten its failures.
        pickled = changes.pickled_routing_policy
        if pickled is not None and (pickled or self._pickled_policy):
            self._use_policy(pickled)
        self._notify_departures(sorted(changes.avoided_replicas - self._avoided_replicas))
        self._avoided_replicas = changes.avoided_replicas
        if (avoided := changes.silent_hosts | changes.avoided_replicas) != self.avoided_processes:
            self.avoided_processes = avoided
            self._notify_route_change_listeners(None)
        now = self._loop.time()
        for name, route in changes.routes.items():
            if (record := self.route_records_by_name.get(name)) is None:
                continue
            actors = [copy.actor for copy in replicas_and_primary(route)] if route else []
            record.health_by_actor = {
                actor: changes.health_by_actor[actor] for actor in actors if actor in changes.health_by_actor
            }
            record.last_route_from_routing_actor = route
            record.routing_actor_update_count = record.routing_actor_update_count + 1
            record.routing_actor_contradicts_registry = _may_be_stale_route(route, record, now)
            if record.routing_actor_contradicts_registry:
                self._schedule_route_conflict_check(name)
                self._notify_route_change_listeners(name)
            else:
                record.is_confirmed_by_routing_actor = True
                self._conflict_checks.pop(name, None)
                self._set_route(name, record, route)
        if now - self._files_closed_at >= limits.IN_PROCESS_READ_HEARTBEAT_TIMEOUT_SECONDS:
            self._files_closed_at = now
            backends.close_files_of_stopped_replicas()

    def _use_policy(self, pickled: bytes) -> None:
        def on_failure(problem: str) -> None:
            call_soon_unless_closed(self._loop, partial(self._on_policy_failure, pickled, problem))

        default = Nearest(self._settings.regions)
        self._pickled_policy = pickled
        self.routing_policy = CustomPolicy(pickled, default, on_failure) if pickled else default
        self._notify_route_change_listeners(None)

    def _on_policy_failure(self, pickled: bytes, problem: str) -> None:
        """Runs as a callback of its own, so that a filter which turns the warning into an error stops no query."""
        task = self._loop.create_task(self._report_policy_failure(pickled, problem))
        self._background_tasks[task] = None
        task.add_done_callback(self._background_tasks.pop)
        warnings.warn(
            f"The routing policy failed in this process: {problem}. Queries use the nearest replica instead. "
            "Set a corrected policy, or run `raylite reset-routing` on a cluster node.",
            RuntimeWarning,
            stacklevel=1,
        )

    async def _report_policy_failure(self, pickled: bytes, problem: str) -> None:
        routing = make_actor_proxy(RoutingActorMethods, self._actor_client.call, ROUTING_ACTOR_NAME)
        failure = f"in process {os.getpid()} on {socket.gethostname()}, {problem}"
        with contextlib.suppress(Error):  # a restarted actor sends the policy again
            await routing.report_policy_failure(pickled, failure)

    def _schedule_route_conflict_check(self, name: str) -> None:
        self._conflict_checks.setdefault(name, self._loop.time() + ROUTE_CONFLICT_CHECK_DELAY_SECONDS)
        self._conflict_found.set()

    async def _resolve_route_conflicts(self) -> None:
        """Ask the registry again for each route on which it and the routing actor disagree.

        Routes are checked one at a time, and no hibernating database is woken.
        """
        while True:
            if not self._conflict_checks:
                self._conflict_found.clear()
                await self._conflict_found.wait()
                continue
            name, due = next(iter(self._conflict_checks.items()))
            await asyncio.sleep(due - self._loop.time())
            if self._conflict_checks.get(name) == due:
                del self._conflict_checks[name]
                await self._resolve_route_conflict(name, self.route_records_by_name[name])

    async def _resolve_route_conflict(self, name: str, record: CachedRouteState) -> None:
        before = (record.registry_responded_at, record.routing_actor_update_count)
        route = None
        try:
            with contextlib.suppress(DatabaseNotFound):
                entry = await self._actor_client.registry.perform(LookUp(name))
                route = _route_from_catalog_entry(entry) if entry.name == name else None
        except Error:  # keep using the registry's last response
            record.routing_actor_contradicts_registry = False
            if self.route_records_by_name.get(name) is record:
                self._schedule_route_conflict_check(name)
            await asyncio.sleep(MIN_ROUTE_RECHECK_INTERVAL_SECONDS)
            return
        # If either has changed meanwhile, the newer event has decided.
        if before == (record.registry_responded_at, record.routing_actor_update_count):
            self._apply_registry_route(name, record, route)
            self._conflict_checks.pop(name, None)


def _may_be_stale_route(published: RouteEntry | None, record: CachedRouteState, now: float) -> bool:
    """Return whether a route from the routing actor may be older than the one that came from the registry."""
    route = record.route
    if route is None or published == route:
        return False
    if not record.is_confirmed_by_routing_actor:
        return True
    if published and (published.database_id, published.primary) == (route.database_id, route.primary):
        return False  # a later change of the replicas
    return now - record.registry_responded_at < PREFER_REGISTRY_ROUTE_SECONDS


def _route_from_catalog_entry(entry: DatabaseEntry) -> RouteEntry | None:
    return None if entry.is_hibernating or entry.members is None else entry.route


def _wake_route_change_waiters(record: CachedRouteState) -> None:
    if record.route_change_future is not None:
        record.route_change_future.set_result(None)
        record.route_change_future = None
