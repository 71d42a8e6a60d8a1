"""Find replicas whose files are on this node, so that a client can read them in its own process."""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass
from typing import Final

from raylite.protocol import limits
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.system import Settings, primary_or_replica_directory
from raylite.router import backends
from raylite.router.query.ports import DatabaseRoute
from raylite.router.transport.read_reports import InProcessReadReporter
from raylite.router.transport.routing_table import RoutingTableWatcher
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.paths import node_data_directory
from raylite.runtime.ports.client import ReplicaFileReader
from raylite.runtime.ports.rpc import ActorMethodCaller

_MAX_CACHED_REPLICA_LOOKUPS: Final = 1024
"""The maximum number of databases for which the lookup of a replica on this node is cached.

`close_files_of_stopped_replicas` closes evicted files.
"""


@dataclass(slots=True)
class _CachedReplicaLookup:
    """The cached result of looking for a database's replica file on this node.

    Attributes:
        not_found_cached_until: If no replica was found, the time until which the lookup is not repeated.
        last_read_sent_to_actor_at: When a read last went to the actor instead of the file, to keep the
            database from hibernating.
    """

    replica_actor_name: str
    reader: ReplicaFileReader | None
    not_found_cached_until: float
    last_read_sent_to_actor_at: float


class LocalReplicaReaders:
    """A cache of the replica files on this node that the client has open for in-process reads.

    Its keys are database ids, because a deleted database's name can be reused.
    """

    def __init__(
        self, settings: Settings, routing: RoutingTableWatcher, region: str, call: ActorMethodCaller
    ) -> None:
        self._settings = settings
        self._routing_table = routing
        self._client_region = region
        self._lookups: BoundedStringKeyCache[_CachedReplicaLookup] = BoundedStringKeyCache(
            _MAX_CACHED_REPLICA_LOOKUPS
        )
        self._keep_alive_seconds = settings.hibernate_seconds / 4 or math.inf
        self._reporter = InProcessReadReporter(call)

    def get(self, route: DatabaseRoute) -> ReplicaFileReader | None:
        """Return a reader for the file of the route's nearest replica, or None if it cannot be read locally.

        A miss is cached for `IN_PROCESS_READ_HEARTBEAT_TIMEOUT_SECONDS`.

        Reading the file does not reset the database's idle timer. To prevent hibernation, this periodically
        returns None, which sends one read to the actor.
        """
        if route.forbids_in_process_reads:
            return None
        replica_actor_name = route.actors_nearest_first[0]
        now = boottime()
        cached = self._lookups.get(route.database_id)
        if cached is not None and now - cached.last_read_sent_to_actor_at > self._keep_alive_seconds:
            cached.last_read_sent_to_actor_at = now
            return None
        if cached is not None and cached.replica_actor_name == replica_actor_name:
            if cached.reader is not None and cached.reader.is_alive:
                if cached.reader not in self._reporter.tracked_replica_readers:
                    self._reporter.track_replica_reader(cached.reader, replica_actor_name, route.database_id)
                return cached.reader
            if now < cached.not_found_cached_until:
                return None
        reader = self._open_replica_if_local(route.database_id, replica_actor_name)
        called_at = cached.last_read_sent_to_actor_at if cached else now
        self._lookups.put(
            route.database_id,
            _CachedReplicaLookup(
                replica_actor_name, reader, now + limits.IN_PROCESS_READ_HEARTBEAT_TIMEOUT_SECONDS, called_at
            ),
        )
        if reader is not None:
            self._reporter.track_replica_reader(reader, replica_actor_name, route.database_id)
        return reader

    def _open_replica_if_local(self, database_id: str, replica_actor_name: str) -> ReplicaFileReader | None:
        """Open the replica if it is in this region and its directory is on this node."""
        settings = self._settings
        entry = self._routing_table.cached_route(database_id)
        dedicated = (
            (one.actor, one.region) for one in (entry.replicas if entry else ()) if not one.is_hosted
        )
        if (replica_actor_name, self._client_region) not in dedicated:
            return None
        directory = primary_or_replica_directory(database_id, f"replica-{self._client_region}")
        return backends.open_local_replica(
            node_data_directory(settings.data_dir, settings.simulated_region_names) / directory,
            settings.config,
        )

    async def close(self) -> None:
        """Send the final counts of in-process reads to the replicas, and close all replica files."""
        await self._reporter.close()
        with contextlib.suppress(KeyError):
            while True:
                if (reader := self._lookups.popitem()[1].reader) is not None:
                    reader.close()
