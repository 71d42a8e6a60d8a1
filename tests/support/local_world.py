"""A client of a local system that calls its actors directly."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

from raylite.actors.local.system import LOCAL_NODE_ID, LocalSystem
from raylite.client.handles import open_database_handle
from raylite.client.runtime import Runtime
from raylite.protocol.catalogue import DatabaseEntry, DatabaseInfo
from raylite.protocol.system import Settings
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.registry import LookUp


class World:
    """A system, and a client that reads no copy's file."""

    def __init__(self, system: LocalSystem, settings: Settings, elsewhere: Path) -> None:
        self.surroundings = PeerActorClient(system.call_top_level_actor)
        self.runtime = Runtime(
            msgspec.structs.replace(settings, data_dir=str(elsewhere)), peers=self.surroundings
        )

    async def ask(self, operation) -> Any:
        """The registry's answer."""
        return await self.surroundings.registry.perform(operation, 60)

    async def rows(self, database: DatabaseEntry | DatabaseInfo) -> set[Any]:
        """What the table of this database has."""
        entry = await self.ask(LookUp(database.database_id))
        found = (
            await (open_database_handle(self.runtime, entry, LOCAL_NODE_ID)).prepare("SELECT n FROM t").raw()
        )
        return {number for (number,) in found}
