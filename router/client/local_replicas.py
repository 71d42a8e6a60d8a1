"""Find replicas whose files are on this node, so that a client can read them in its own process."""

from __future__ import annotations

from raylite.actors.machine import boottime
from raylite.actors.replica.near import NearCopy
from raylite.actors.service import node_directory
from raylite.policies import limits
from raylite.policies.catalogue import Placement
from raylite.policies.system import Settings, copy_directory
from raylite.router.client.routing_table import RoutingTableWatcher
from raylite.router.query.ports import Route


class LocalReplicas:
    """Open replica files by database id, not by name: a deleted database's name can be reused."""

    def __init__(self, settings: Settings, routing: RoutingTableWatcher, region: str) -> None:
        self._settings, self._routing, self._region = settings, routing, region
        self._copies: dict[tuple[str, str], tuple[float, NearCopy | None]] = {}
        self._called_at: dict[str, float] = {}

    def get(self, route: Route) -> NearCopy | None:
        """Return the route's nearest replica if it is on this node. A miss is cached for `NEAR_SECONDS`.

        In-process reads do not reset the database's idle timer. To prevent hibernation, this periodically returns
        None, which sends one read to the actor.
        """
        key, now = (route.database_id, route.nearest[0]), boottime()
        idle_seconds = self._settings.hibernate_seconds
        if idle_seconds and now - self._called_at.setdefault(route.database_id, now) > idle_seconds / 4:
            self._called_at[route.database_id] = now
            return None
        until, copy = self._copies.get(key, (0.0, None))
        if copy is not None and copy.lives:
            return copy
        if now < until:
            return None
        copy = self._find(*key)
        known = [*self._copies.items()]  # a snapshot, because any thread may call this
        self._copies = {one: found for one, found in known if now < found[0] or (found[1] and found[1].lives)}
        self._copies[key] = now + limits.NEAR_SECONDS, copy
        return copy

    def _find(self, database_id: str, actor: str) -> NearCopy | None:
        """Open the replica if it is in this region and its directory is on this node."""
        settings, entry = self._settings, self._routing.known(database_id)
        if entry is None or Placement(actor, self._region) not in entry.replicas:
            return None
        directory = copy_directory(database_id, f"replica-{self._region}")
        return NearCopy.find(node_directory(settings.data_dir, settings.virtual) / directory, settings.config)

    def close(self) -> None:
        """Close all replica files."""
        near, self._copies = list(self._copies.values()), {}
        for _, copy in near:
            if copy is not None:
                copy.close()
