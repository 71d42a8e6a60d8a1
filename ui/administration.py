"""The web UI's calls to the registry. Each one blocks, so the pages run it on another thread."""

from __future__ import annotations

from raylite.client import api
from raylite.client.process import process
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.router.background import background
from raylite.runtime.ports.rpc import outcome_unknown_if_unreachable


def create_database(name: str, region: str, *, replicated: bool) -> DatabaseEntry:
    """Create a database. If `region` is "", its primary runs near this process."""
    replication = "auto" if replicated else "disabled"
    return background.run(api.create_database(name, location_hint=region, replication=replication))


def fetch_database_entry(name: str) -> DatabaseEntry:
    """Return a database's entry in the catalogue, without waking the database."""
    registry = process.peers.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS)
    return background.run(registry.location_status(name))[0]


def set_read_replication(entry: DatabaseEntry, *, replicated: bool) -> DatabaseEntry:
    """Give a database a replica in every region that it may use, or no replicas."""
    registry = process.peers.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS)
    with outcome_unknown_if_unreachable(entry.name):
        return background.run(
            registry.replicate(entry.name, "auto" if replicated else "disabled", entry.database_id)
        )
