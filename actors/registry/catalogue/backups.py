"""The catalogue's record of the last verified backup of each cold store."""

from __future__ import annotations

from raylite.actors.registry.catalogue.catalogue import SqlStatementRunner
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.dispatch import Needs, handles
from raylite.protocol.system import Settings
from raylite.runtime.platform.machine import wall_us
from raylite.runtime.ports.registry import RecordBackup


class BackupLog:
    """Records when backups began. A jurisdiction needs its own, and "" names the system's main store."""

    def __init__(self, run: SqlStatementRunner, primary: CataloguePrimary, settings: Settings) -> None:
        self._run_statement = run
        self._primary = primary
        self._jurisdictions = {one.name for one in settings.cold_stores}

    @handles(RecordBackup, Needs.QUORUM)
    async def record(self, operation: RecordBackup) -> None:
        time_us = wall_us() - int(operation.age_seconds * 1e6)
        await self._run_statement(
            "INSERT OR REPLACE INTO backups VALUES (?, ?)", operation.jurisdiction, time_us
        )
        await self.update_status()

    async def update_status(self) -> None:
        """Have the status show the Unix time up to which every store has a backup, or 0 if one has none."""
        rows = await self._run_statement("SELECT jurisdiction, time_us FROM backups")
        times = {name: time_us for name, time_us in rows if isinstance(time_us, int)}
        self._primary.backup_time_us = min((times.get(name, 0) for name in self._jurisdictions), default=0)
