"""The catalogue's record of the system's settings, which reaches cold storage and backups with the catalogue.

A start takes its settings from the nodes, because the followers need them before the catalogue can open. The registry
then records what it was started with. Only a recovery reads the record (`actors/cold/saved_catalogue.py`).
"""

from __future__ import annotations

import msgspec

from raylite.actors.registry.catalogue.catalogue import SqlStatementRunner
from raylite.protocol.config import non_default_settings
from raylite.protocol.system import Settings


async def record_settings(run: SqlStatementRunner, settings: Settings) -> None:
    """Store the retention and the settings, unless the catalogue has them already."""
    row = settings.retention_seconds, msgspec.json.encode(non_default_settings(settings.config)).decode()
    if row not in map(tuple, await run("SELECT retention_seconds, changed FROM settings")):
        await run("INSERT OR REPLACE INTO settings VALUES (1, ?, ?)", *row)
