"""Finds out, on behalf of all clients, which primaries and replicas are alive and how far each replica lags.

A dedicated actor is asked for its status. A hosted one is never asked: its host reports the bookmarks that changed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from raylite.policies.freshness import CommitTimeSamples
from raylite.protocol import limits
from raylite.protocol.catalogue import ActorPlacement, RouteEntry
from raylite.protocol.errors import Error
from raylite.protocol.hosting import HostedActorBookmarkChanges
from raylite.protocol.routes import replicas_and_primary
from raylite.protocol.status import ActorHealth
from raylite.runtime.ports.actors import CommonActorMethods, HostActorMethods
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.rpc import make_actor_proxy


@dataclass(slots=True)
class _WatchedDatabase:
    route: RouteEntry
    primary_commit_history: CommitTimeSamples


@dataclass(slots=True)
class _WatchedHostActor:
    """The health monitor's state for one host actor, which runs many primaries and replicas.

    Attributes:
        databases_by_actor: The database of each hosted primary or replica that has a route.
        bookmarks_by_actor: The last reported bookmark of each one that serves queries.
        actors_due_for_health_check: The new and the lagging ones, which the next poll evaluates even if unchanged.
    """

    databases_by_actor: dict[str, _WatchedDatabase] = field(default_factory=dict)
    bookmarks_by_actor: dict[str, str] = field(default_factory=dict)
    actors_due_for_health_check: dict[str, None] = field(default_factory=dict)
    last_reporting_host_process: str = ""
    last_report_version: int = 0


class HealthMonitor:
    """Tracks which primaries and replicas are alive, and how far each replica lags.

    Dedicated actors are polled one by one. A host actor is polled once for all the primaries and replicas
    that it runs, and only the changed or lagging ones are processed.

    Args:
        peers: Calls the actors.
        notify: Called with the names of the databases whose health has changed.
        notify_hosts: Called when `unresponsive_host_actors` has changed.

    Attributes:
        health_by_actor: The health of each primary and replica. A missing one counts as alive.
        unresponsive_host_actors: The host actors that did not respond to their last poll.
    """

    def __init__(
        self,
        peers: PeerActorClient,
        notify: Callable[[Collection[str]], None],
        notify_hosts: Callable[[], None],
    ) -> None:
        self._peer_actor_client = peers
        self._on_changed = notify
        self._on_silent_hosts_changed = notify_hosts
        self._watched_databases: dict[str, _WatchedDatabase] = {}
        self._dedicated_databases: dict[str, _WatchedDatabase] = {}
        self._watched_hosts: dict[str, _WatchedHostActor] = {}
        self._new_hosts: asyncio.Queue[str] = asyncio.Queue()  # at most one item for each host
        self.health_by_actor: dict[str, ActorHealth] = {}
        self.unresponsive_host_actors: frozenset[str] = frozenset()

    def watch_actors_in_route(self, route: RouteEntry) -> None:
        """Start to monitor a database's primary and replicas, at the locations that `route` gives.

        Actors that have not moved since the previous route keep their recorded health.
        """
        before = self._watched_databases.get(route.name)
        if before is not None and before.route.database_id != route.database_id:
            before = None
        kept = replicas_and_primary(before.route) if before else ()
        self.forget_database(route.name, keep=[copy for copy in replicas_and_primary(route) if copy in kept])
        database = self._watched_databases[route.name] = _WatchedDatabase(
            route, before.primary_commit_history if before else CommitTimeSamples()
        )
        for copy in replicas_and_primary(route):
            if not copy.is_hosted:
                self._dedicated_databases[route.name] = database
                continue
            if copy.process not in self._watched_hosts:
                self._watched_hosts[copy.process] = _WatchedHostActor()
                self._new_hosts.put_nowait(copy.process)
            host_actor = self._watched_hosts[copy.process]
            host_actor.databases_by_actor[copy.actor] = database
            host_actor.actors_due_for_health_check[copy.actor] = None

    def forget_database(self, name: str, keep: Collection[ActorPlacement] = ()) -> None:
        """Stop watching a database. Discard the health of its actors, except for those in `keep`."""
        database = self._watched_databases.pop(name, None)
        self._dedicated_databases.pop(name, None)
        for copy in replicas_and_primary(database.route) if database else ():
            if copy.is_hosted:
                self._watched_hosts[copy.process].databases_by_actor.pop(copy.actor, None)
                self._watched_hosts[copy.process].actors_due_for_health_check.pop(copy.actor, None)
            if copy not in keep:
                self.health_by_actor.pop(copy.actor, None)

    async def run(self) -> None:
        """Poll the health of all watched actors until cancelled.

        Each host actor is polled by a separate task, so that an unresponsive one delays no other.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_single_database_actors())
            while True:
                group.create_task(self._poll_host_actor_periodically(await self._new_hosts.get()))

    # Hosts

    async def _poll_host_actor_periodically(self, name: str) -> None:
        host = self._watched_hosts[name]
        proxy = make_actor_proxy(
            HostActorMethods, self._peer_actor_client.call, name, limits.ACTOR_STATUS_TIMEOUT_SECONDS
        )
        while host.databases_by_actor:
            try:
                report = await proxy.poll_changed_log_positions(
                    host.last_reporting_host_process, host.last_report_version
                )
            except Error:
                self._set_host_silent(name, silent=True)
            else:
                self._apply_host_report(host, report)
                self._set_host_silent(name, silent=False)
            await asyncio.sleep(limits.HEALTH_POLL_SECONDS)
        del self._watched_hosts[name]
        self._set_host_silent(name, silent=False)

    def _set_host_silent(self, host: str, *, silent: bool) -> None:
        if silent != (host in self.unresponsive_host_actors):
            self.unresponsive_host_actors ^= {host}
            self._on_silent_hosts_changed()

    def _apply_host_report(self, host: _WatchedHostActor, report: HostedActorBookmarkChanges) -> None:
        # A report that is out of sequence lists every guest.
        if (report.sender_process_id, report.version) != (
            host.last_reporting_host_process,
            host.last_report_version + 1,
        ):
            host.bookmarks_by_actor.clear()
            host.actors_due_for_health_check = dict.fromkeys(host.databases_by_actor)
        host.last_reporting_host_process = report.sender_process_id
        host.last_report_version = report.version
        for actor, bookmark in report.changed_bookmarks_by_actor.items():
            if bookmark:
                host.bookmarks_by_actor[actor] = bookmark
            else:
                host.bookmarks_by_actor.pop(actor, None)
        due = host.actors_due_for_health_check | dict.fromkeys(report.changed_bookmarks_by_actor)
        host.actors_due_for_health_check = {}
        now = asyncio.get_running_loop().time()
        for actor in due:
            database = host.databases_by_actor.get(actor)
            if database is None or not database.route.replicas:  # with one copy, clients have no choice
                continue
            bookmark = host.bookmarks_by_actor.get(actor, "")
            if actor == database.route.primary.actor:
                self._record_primary_bookmark(database, bookmark, now)
                self._record_actor_health(database, actor, ActorHealth(bool(bookmark), 0.0))
            elif not bookmark:
                # A new replica has until the next poll, so that it gets reads as soon as it is ready.
                if actor in self.health_by_actor:
                    self._record_actor_health(database, actor, ActorHealth(alive=False))
                else:
                    self.health_by_actor[actor] = ActorHealth()
                    host.actors_due_for_health_check[actor] = None
            else:
                self._record_actor_health(
                    database, actor, ActorHealth(True, database.primary_commit_history.lag_ms(bookmark, now))
                )
                if database.primary_commit_history.has_commit_after(bookmark):
                    host.actors_due_for_health_check[actor] = None

    def _record_primary_bookmark(self, database: _WatchedDatabase, bookmark: str, now: float) -> None:
        """Record the primary's bookmark, and schedule a lag check of the database's hosted replicas.

        A host actor reports only changed bookmarks, so a stalled replica would otherwise go unnoticed.
        """
        if bookmark:
            database.primary_commit_history.record_commit(bookmark, now)
            for replica in database.route.replicas:
                if replica.is_hosted:
                    self._watched_hosts[replica.process].actors_due_for_health_check[replica.actor] = None

    def _record_actor_health(self, database: _WatchedDatabase, actor: str, health: ActorHealth) -> None:
        if health != self.health_by_actor.get(actor, ActorHealth()):
            self.health_by_actor[actor] = health
            self._on_changed((database.route.name,))

    # Dedicated actors

    async def _watch_single_database_actors(self) -> None:
        while True:
            await asyncio.gather(
                self._poll_all_single_database_actors(), asyncio.sleep(limits.HEALTH_POLL_SECONDS)
            )

    async def _poll_all_single_database_actors(self) -> None:
        slots = asyncio.Semaphore(limits.CONCURRENT_HEALTH_POLLS)
        async with asyncio.TaskGroup() as group:
            for name in [*self._dedicated_databases]:
                await slots.acquire()
                group.create_task(self._poll_own_ray_actors_of_database(name)).add_done_callback(
                    lambda _: slots.release()
                )
                database = self._dedicated_databases.get(name)
                copies = len(replicas_and_primary(database.route)) if database else 0
                await asyncio.sleep(limits.HEALTH_POLL_PAUSE_PER_ACTOR_SECONDS * copies)

    async def _poll_own_ray_actors_of_database(self, name: str) -> None:
        """Poll the health of a database's primary and replicas, except those that run in a shared host actor.

        The primary is polled first, so that an up-to-date replica shows no lag.
        """
        if name not in self._dedicated_databases:
            return
        route = self._dedicated_databases[name].route
        loop = asyncio.get_running_loop()
        if not route.primary.is_hosted:
            bookmark = await self._fetch_actor_bookmark(route.primary.actor)
            if (database := self._find_database_if_route_current(route, route.primary)) is not None:
                self._record_primary_bookmark(database, bookmark or "", loop.time())
                self._record_actor_health(
                    database, route.primary.actor, ActorHealth(bookmark is not None, 0.0)
                )
        await asyncio.gather(*(self._poll_replica(route, one) for one in route.replicas if not one.is_hosted))

    async def _poll_replica(self, route: RouteEntry, replica: ActorPlacement) -> None:
        actor = replica.actor
        bookmark = await self._fetch_actor_bookmark(replica.actor)
        if (database := self._find_database_if_route_current(route, replica)) is None:
            return
        if bookmark is None:
            self._record_actor_health(database, actor, ActorHealth(alive=False))
        else:
            lag_ms = database.primary_commit_history.lag_ms(bookmark, asyncio.get_running_loop().time())
            self._record_actor_health(database, actor, ActorHealth(True, lag_ms))

    def _find_database_if_route_current(
        self, route: RouteEntry, copy: ActorPlacement
    ) -> _WatchedDatabase | None:
        """Return the monitor's state for the database of `route`, after a poll of its primary or replica `copy`.

        Return None if that actor moved or was removed during the poll.
        """
        found = self._watched_databases.get(route.name)
        is_same = (
            found
            and found.route.database_id == route.database_id
            and copy in replicas_and_primary(found.route)
        )
        return found if is_same else None

    async def _fetch_actor_bookmark(self, actor: str) -> str | None:
        try:
            return (
                await make_actor_proxy(
                    CommonActorMethods,
                    self._peer_actor_client.call,
                    actor,
                    limits.ACTOR_STATUS_TIMEOUT_SECONDS,
                ).status()
            ).bookmark
        except Error:
            return None
