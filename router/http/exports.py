"""The `export` endpoint, which writes a database to a SQL file that the client then downloads.

An export is cancelled if it is not polled for a minute. A finished file is kept for an hour after its last
use. Once it has been downloaded, it can be evicted earlier to free space for other files.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from fastapi.responses import FileResponse
from starlette.background import BackgroundTask
from starlette.requests import Request
from starlette.responses import Response

from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Overloaded
from raylite.policies.tokens import Scope
from raylite.router.features.files.transfer.moving import Exported, Watch
from raylite.router.http.endpoints import BASE, DATABASE, Endpoints
from raylite.router.http.envelope import Answered, answered
from raylite.router.http.guard import Guard, Rule, audited
from raylite.router.http.jobs import Job, Kept, Spool
from raylite.router.http.models import Account, DumpOptions, ExportBody, ExportState, Name
from raylite.router.http.ports import Management
from raylite.router.http.reading import Rejected, base_of, plain_name

_ACT: Final = "export"
_SQL: Final = "application/sql"
_FILES: Final = "/d1-exports"


class Export:
    """One export, with its job and its file. `is_downloaded` is true once the file has been sent."""

    def __init__(self, entry: DatabaseEntry, path: Path, job: Job[Exported], spool: Spool) -> None:
        self.entry, self.path, self.job, self._spool = entry, path, job, spool
        self.fetched = False

    @property
    def busy(self) -> bool:
        """Always false, because an export that no client waits for can be cancelled."""
        return False

    @property
    def spare(self) -> bool:
        """Whether the export may be evicted, which it may once its file has been downloaded."""
        return self.fetched

    @property
    def seconds(self) -> float:
        """How long a finished export waits for its download, or an unfinished one for the next poll."""
        return limits.HTTP_FILE_SECONDS if self.job.status == "complete" else limits.HTTP_POLL_SECONDS

    def drop(self) -> None:
        """Cancel the export and remove its file."""
        self.job.task.cancel()
        self.job.task.add_done_callback(lambda _: self._spool.remove(self.path))


class Exports:
    """The endpoints that start, poll and download exports."""

    def __init__(self, management: Management, guard: Guard, spool: Spool) -> None:
        self._management, self._guard, self._spool = management, guard, spool
        self._kept: Kept[Export] = Kept("export", "Start a new export.")

    def add_to(self, endpoints: Endpoints) -> None:
        """Register the export endpoints."""
        rule = Rule(Scope.READ, _ACT, refusals_only=True)
        endpoints.add("POST", f"{DATABASE}/export", self.export_database, rule, Answered[ExportState])
        endpoints.add(
            "GET", f"{_FILES}/{{key}}", self.fetch_export, Rule(None, most=0), signed=True, bytes_out=_SQL
        )

    def close(self) -> None:
        """Cancel all exports and remove their files."""
        self._kept.clear()

    async def export_database(
        self, request: Request, account: Account, database: Name, body: ExportBody
    ) -> Response:
        """Start or poll an export of a database as SQL.

        To poll, send the `at_bookmark` of the previous response as `current_bookmark`. The gateway cancels an export
        that is not polled for a minute. Unlike D1's, the export includes virtual tables. Requires the `read` scope.
        """
        entry = await self._management.lookup(plain_name(database))
        key = body.current_bookmark or await self._begin(request, entry, body.dump_options or DumpOptions())
        found = self._of(entry, key)
        await found.job.wait()
        self._kept.touch(key)
        return answered(_state(found, key, base_of(request)))

    async def fetch_export(self, key: str) -> Response:
        """Download the SQL file of a completed export.

        Use the `signed_url` from the export's result. The URL requires no token.
        """
        found = self._kept.get(key)
        if found.job.status != "complete":
            raise Rejected(404, "the export is still running or has failed. Poll the export for its status.")

        async def fetched() -> None:  # async, because Starlette would run a plain function on a thread
            found.fetched = True

        return FileResponse(
            found.path,
            headers={"cache-control": "no-store"},
            media_type=_SQL,
            filename=_name(found.entry),
            background=BackgroundTask(fetched),
        )

    async def _begin(self, request: Request, entry: DatabaseEntry, options: DumpOptions) -> str:
        database, who = await self._management.open(entry.database_id), await self._guard.who(request)
        path = await self._place()

        async def work(watch: Watch) -> Exported:
            with audited(who, _ACT, entry.name):
                return await database.export(
                    path,
                    kind="sql",
                    tables=options.tables,
                    schema=not options.no_schema,
                    data=not options.no_data,
                    progress=watch,
                )

        return self._kept.add(lambda: Export(entry, path, self._spool.begin(work), self._spool))

    async def _place(self) -> Path:
        """Return a path for a new export file. If the spool is full, evict the downloaded exports first."""
        try:
            return await self._spool.place()
        except Overloaded:
            while self._kept.give_way():
                pass
            await asyncio.sleep(0)  # a task's callbacks run at the loop's next turn
            await self._spool.removed()
            return await self._spool.place()

    def _of(self, entry: DatabaseEntry, key: str) -> Export:
        found = self._kept.get(key)
        if found.entry.database_id != entry.database_id:
            raise Rejected(404, "the export belongs to another database.")
        return found


def _state(export: Export, key: str, base: str) -> dict[str, object]:
    state: dict[str, object] = {
        "success": True,
        "type": "export",
        "status": export.job.status,
        "at_bookmark": key,
        "messages": export.job.messages(),
        "error": export.job.problem,
    }
    if export.job.status == "complete":
        url = f"{base.rstrip('/')}{BASE}{_FILES}/{key}"
        state["result"] = {"filename": _name(export.entry), "signed_url": url}
    return state


def _name(entry: DatabaseEntry) -> str:
    return f"{entry.name}.sql"
