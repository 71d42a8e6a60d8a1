"""Finds out, on behalf of all clients, which primaries and replicas are alive and how far each replica lags.

A primary or replica is never asked. Its process reports the bookmarks that have changed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from raylite.policies.freshness import CommitTimeSamples
from raylite.protocol import limits
from raylite.protocol.catalogue import ActorPlacement, RouteEntry
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.hosting import HostedActorBookmarkChanges, is_host
from raylite.protocol.routes import replicas_and_primary
from raylite.protocol.status import ActorHealth
from raylite.runtime.ports.actors import DatabaseProcessMethods
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.rpc import is_actor_not_running_error, make_actor_proxy


@dataclass(slots=True)
class _WatchedDatabase:
    route: RouteEntry
    primary_commit_history: CommitTimeSamples


@dataclass(slots=True)
class _WatchedProcess:
    """What is known about the guests of one process.

    Attributes:
        databases_by_actor: The database of each guest that has a route.
        bookmarks_by_actor: The last reported bookmark of each one that serves queries.
        actors_due_for_health_check: The new and the lagging ones, which the next poll evaluates even if unchanged.
        actors_added_during_poll: Those for which the response may have the bookmark of a deleted namesake.
    """

    databases_by_actor: dict[str, _WatchedDatabase] = field(default_factory=dict)
    bookmarks_by_actor: dict[str, str] = field(default_factory=dict)
    actors_due_for_health_check: dict[str, None] = field(default_factory=dict)
    actors_added_during_poll: set[str] = field(default_factory=set)
    last_sender_id: str = ""
    last_report_version: int = 0


class HealthMonitor:
    """Tracks which primaries and replicas are alive, and how far each replica lags.

    A process is polled once for all its guests, and only the changed or lagging ones are evaluated.

    Args:
        peers: Calls the actors.
        notify: Called with the names of the databases whose health has changed.
        notify_silence: Called when `silent_hosts` has changed.

    Attributes:
        health_by_actor: The health of each primary and replica. A missing one counts as alive.
        silent_hosts: The hosts that did not respond to their last poll.
    """

    def __init__(
        self,
        peers: PeerActorClient,
        notify: Callable[[Collection[str]], None],
        notify_silence: Callable[[], None],
    ) -> None:
        self._peer_actor_client = peers
        self._on_changed = notify
        self._on_silence_changed = notify_silence
        self._watched_databases: dict[str, _WatchedDatabase] = {}
        self._watched_processes: dict[str, _WatchedProcess] = {}
        self._new_processes: asyncio.Queue[str] = asyncio.Queue()  # at most one item for each process
        self._poll_slots = asyncio.Semaphore(limits.CONCURRENT_HEALTH_POLLS)
        self.health_by_actor: dict[str, ActorHealth] = {}
        self.silent_hosts: frozenset[str] = frozenset()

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
            if copy.process not in self._watched_processes:
                self._watched_processes[copy.process] = _WatchedProcess()
                self._new_processes.put_nowait(copy.process)
            process = self._watched_processes[copy.process]
            process.databases_by_actor[copy.actor] = database
            process.actors_due_for_health_check[copy.actor] = None
            if copy not in kept:
                process.actors_added_during_poll.add(copy.actor)

    def forget_database(self, name: str, keep: Collection[ActorPlacement] = ()) -> None:
        """Stop watching a database. Discard the health of its actors, except for those in `keep`."""
        database = self._watched_databases.pop(name, None)
        for copy in replicas_and_primary(database.route) if database else ():
            process = self._watched_processes[copy.process]
            process.databases_by_actor.pop(copy.actor, None)
            process.actors_due_for_health_check.pop(copy.actor, None)
            if copy not in keep:
                self.health_by_actor.pop(copy.actor, None)

    async def run(self) -> None:
        """Poll the health of all watched actors until cancelled.

        Each process is polled by a separate task, so that an unresponsive one delays no other.
        """
        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(self._poll_periodically(await self._new_processes.get()))

    async def _poll_periodically(self, name: str) -> None:
        process = self._watched_processes[name]
        proxy = make_actor_proxy(
            DatabaseProcessMethods,
            self._peer_actor_client.call_top_level_actor,
            name,
            limits.ACTOR_STATUS_TIMEOUT_SECONDS,
        )
        # Hosts are few, and must not wait behind silent dedicated processes.
        slot = contextlib.nullcontext() if is_host(name) else self._poll_slots
        is_first_poll = True
        while process.databases_by_actor:
            try:
                async with slot:
                    process.actors_added_during_poll.clear()
                    report = await proxy.poll_changed_log_positions(
                        process.last_sender_id, process.last_report_version
                    )
            except Error as error:
                # A route can precede its process, which then has until the next poll.
                is_missing = isinstance(error, Unreachable) and is_actor_not_running_error(error)
                if not (is_first_poll and is_missing):
                    self._on_silence(name, process)
            else:
                self._apply_report(process, report)
                self._set_silent_hosts(self.silent_hosts - {name})
            is_first_poll = False
            await asyncio.sleep(limits.HEALTH_POLL_SECONDS)
        del self._watched_processes[name]
        self._set_silent_hosts(self.silent_hosts - {name})

    def _on_silence(self, name: str, process: _WatchedProcess) -> None:
        """Tell all clients about a host, which spares an update for each guest. One guest concerns only its clients."""
        if is_host(name):
            self._set_silent_hosts(self.silent_hosts | {name})
            return
        for actor, database in process.databases_by_actor.items():
            if database.route.replicas and actor not in process.actors_added_during_poll:
                self._record_actor_health(database, actor, ActorHealth(alive=False))
                process.actors_due_for_health_check[actor] = None

    def _set_silent_hosts(self, hosts: frozenset[str]) -> None:
        if hosts != self.silent_hosts:
            self.silent_hosts = hosts
            self._on_silence_changed()

    def _apply_report(self, process: _WatchedProcess, report: HostedActorBookmarkChanges) -> None:
        # A report that is out of sequence lists every guest.
        if (report.sender_process_id, report.version) != (
            process.last_sender_id,
            process.last_report_version + 1,
        ):
            process.bookmarks_by_actor.clear()
            process.actors_due_for_health_check = dict.fromkeys(process.databases_by_actor)
        process.last_sender_id = report.sender_process_id
        process.last_report_version = report.version
        for actor, bookmark in report.changed_bookmarks_by_actor.items():
            if bookmark:
                process.bookmarks_by_actor[actor] = bookmark
            else:
                process.bookmarks_by_actor.pop(actor, None)
        due = process.actors_due_for_health_check | dict.fromkeys(report.changed_bookmarks_by_actor)
        process.actors_due_for_health_check = {}
        now = asyncio.get_running_loop().time()
        for actor in due:
            database = process.databases_by_actor.get(actor)
            if database is None or not database.route.replicas:  # with one copy, clients have no choice
                continue
            bookmark = process.bookmarks_by_actor.get(actor, "")
            if actor in process.actors_added_during_poll:
                process.actors_due_for_health_check[actor] = None
            elif not bookmark and actor not in self.health_by_actor:
                # A new guest has until the next poll, so that it gets reads as soon as it is ready.
                self.health_by_actor[actor] = ActorHealth()
                process.actors_due_for_health_check[actor] = None
            elif actor == database.route.primary.actor:
                self._record_primary_bookmark(database, bookmark, now)
                self._record_actor_health(database, actor, ActorHealth(bool(bookmark), 0.0))
            elif not bookmark:
                self._record_actor_health(database, actor, ActorHealth(alive=False))
            else:
                self._record_actor_health(
                    database, actor, ActorHealth(True, database.primary_commit_history.lag_ms(bookmark, now))
                )
                if database.primary_commit_history.has_commit_after(bookmark):
                    process.actors_due_for_health_check[actor] = None

    def _record_primary_bookmark(self, database: _WatchedDatabase, bookmark: str, now: float) -> None:
        """Record the primary's bookmark, and schedule a lag check of the database's replicas.

        A process reports only changed bookmarks, so a stalled replica would otherwise go unnoticed.
        """
        if bookmark:
            database.primary_commit_history.record_commit(bookmark, now)
            for replica in database.route.replicas:
                self._watched_processes[replica.process].actors_due_for_health_check[replica.actor] = None

    def _record_actor_health(self, database: _WatchedDatabase, actor: str, health: ActorHealth) -> None:
        if health != self.health_by_actor.get(actor, ActorHealth()):
            self.health_by_actor[actor] = health
            self._on_changed((database.route.name,))
