"""A client of a local system that calls its actors directly."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

from raylite.actors.local.system import LOCAL_NODE_ID, LocalSystem
from raylite.client.handles import open_database_handle
from raylite.client.runtime import Runtime
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.system import REGISTRY_ACTOR_NAME, Settings
from raylite.runtime.ports.peers import PeerActorClient


class World:
    """A system, and a client that reads no copy's file."""

    def __init__(self, system: LocalSystem, settings: Settings, elsewhere: Path) -> None:
        self.surroundings = PeerActorClient(system.call_top_level_actor)
        self.runtime = Runtime(
            msgspec.structs.replace(settings, data_dir=str(elsewhere)), peers=self.surroundings
        )

    async def ask(self, method: str, *arguments: str) -> Any:
        """The registry's answer."""
        return await self.surroundings.call(REGISTRY_ACTOR_NAME, method, *arguments, seconds=60)

    async def rows(self, entry: DatabaseEntry) -> set[Any]:
        """What the table of this database has."""
        found = (
            await (open_database_handle(self.runtime, entry, LOCAL_NODE_ID)).prepare("SELECT n FROM t").raw()
        )
        return {number for (number,) in found}
