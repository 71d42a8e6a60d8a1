"""The catalogue's record of the last verified backup of each cold store."""

from __future__ import annotations

from raylite.actors.registry.catalogue.catalogue import SqlStatementRunner
from raylite.protocol.system import Settings


class BackupLog:
    """Records when backups began. A jurisdiction needs its own, and "" names the system's main store."""

    def __init__(self, run: SqlStatementRunner, settings: Settings) -> None:
        self._run_statement = run
        self._jurisdictions = {one.name for one in settings.cold_stores}

    async def record(self, jurisdiction: str, time_us: int) -> None:
        await self._run_statement("INSERT OR REPLACE INTO backups VALUES (?, ?)", jurisdiction, time_us)

    async def covered_until_us(self) -> int:
        """Return the Unix time up to which every store has a backup, or 0 if one has none."""
        rows = await self._run_statement("SELECT jurisdiction, time_us FROM backups")
        times = {name: time_us for name, time_us in rows if isinstance(time_us, int)}
        return min((times.get(name, 0) for name in self._jurisdictions), default=0)
