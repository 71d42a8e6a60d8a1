"""The `export` endpoint, which writes a database to a SQL file that the client then downloads.

An export is cancelled if it is not polled for a minute. A finished file is kept for an hour after its last
use, unless the gateway's budget evicts it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from fastapi.responses import FileResponse
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from raylite.files.transfers import Exported, ProgressCallback
from raylite.gateway.http.access import Access, Rules
from raylite.gateway.http.endpoints import API_BASE_PATH, DATABASE_URL_PATH, EndpointRegistry
from raylite.gateway.http.envelope import Answered, success_response
from raylite.gateway.http.guard import access_of, write_audit_record_on_exit
from raylite.gateway.http.models import (
    AccountIdParameter,
    DatabaseNameOrIdParameter,
    DumpOptions,
    ExportBody,
    ExportState,
)
from raylite.gateway.http.ports import DatabaseManager
from raylite.gateway.http.reading import RejectedRequest, external_base_url, normalize_database_name_or_id
from raylite.gateway.http.transfers import ExpiringTransferStore, ImportExportDirectory, ImportExportJob
from raylite.policies.shares import Hold
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error

_SQL_MEDIA_TYPE: Final = "application/sql"
_DOWNLOAD_URL_PATH: Final = "/d1-exports"


class TrackedSqlExport:
    """One SQL export that an HTTP client started, with its background job and its file on the gateway.

    `is_downloaded` is true once the file has been sent to the client.
    """

    def __init__(
        self, entry: DatabaseEntry, path: Path, job: ImportExportJob[Exported], spool: ImportExportDirectory
    ) -> None:
        self.database_catalogue_entry = entry
        self.path = path
        self.job = job
        self._directory = spool
        self.is_downloaded = False

    @property
    def is_busy(self) -> bool:
        """Always false, so that even a running export expires when its client stops polling."""
        return False

    @property
    def is_spare(self) -> bool:
        """Whether the file has been downloaded."""
        return self.is_downloaded

    @property
    def idle_ttl_seconds(self) -> float:
        """The seconds without a download (if complete) or a poll (otherwise) after which the export is discarded."""
        return limits.HTTP_FILE_SECONDS if self.job.status == "complete" else limits.HTTP_POLL_SECONDS

    def discard(self) -> None:
        """Cancel the export and remove its file."""
        self.job.task.cancel()
        self.job.task.add_done_callback(lambda _: self._directory.remove(self.path))


class _Download(FileResponse):
    """Sends an export's file for as long as its client has access."""

    def __init__(self, export: TrackedSqlExport, access: Access) -> None:
        name = _download_file_name(export.database_catalogue_entry)
        super().__init__(
            export.path, headers={"cache-control": "no-store"}, media_type=_SQL_MEDIA_TYPE, filename=name
        )
        self._export = export
        self._access = access

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_if_permitted(message: Message) -> None:
            await self._access.check_again()
            await send(message)

        # The server then closes the connection, so the client sees that the file is incomplete.
        with suppress(Error):
            await super().__call__(scope, receive, send_if_permitted)
            self._export.is_downloaded = True


class ExportRoutes:
    """The endpoints that start, poll and download exports."""

    def __init__(self, management: DatabaseManager, spool: ImportExportDirectory) -> None:
        self._database_manager = management
        self._directory = spool
        self._exports: ExpiringTransferStore[TrackedSqlExport] = ExpiringTransferStore(
            "export", "Start a new export."
        )

    def register(self, endpoints: EndpointRegistry) -> None:
        endpoints.add(
            "POST",
            f"{DATABASE_URL_PATH}/export",
            self.export_database,
            Rules.EXPORT_SQL,
            Answered[ExportState],
        )
        endpoints.add(
            "GET",
            f"{_DOWNLOAD_URL_PATH}/{{key}}",
            self.fetch_export,
            Rules.SIGNED_URL,
            max_body_bytes=0,
            response_media_type=_SQL_MEDIA_TYPE,
        )

    def close(self) -> None:
        """Cancel all exports and remove their files."""
        self._exports.clear()

    async def export_database(
        self,
        request: Request,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        body: ExportBody,
    ) -> Response:
        """Start or poll an export of a database as SQL.

        To poll, send the `at_bookmark` of the previous response as `current_bookmark`. The gateway cancels an export
        that is not polled for a minute. Unlike D1's, the export includes virtual tables. Requires the `read` scope.
        """
        entry = await self._database_manager.lookup(normalize_database_name_or_id(database))
        self._database_manager.check_may_spool(entry)
        key = body.current_bookmark or await self._start_export(
            access_of(request), entry, body.dump_options or DumpOptions(), body.at
        )
        export = self._get_export_of_database(entry, key)
        await export.job.wait_briefly_for_completion()
        self._exports.restart_expiry_timer(key)
        return success_response(_format_export_status(export, key, external_base_url(request)))

    async def fetch_export(self, request: Request, key: str) -> Response:
        """Download the SQL file of a completed export.

        Use the `signed_url` from the export's result. The URL requires no token, but stops working when the token that
        started the export does.
        """
        export, access = await self._exports.get_for_signed_url(key, request)
        if export.job.status != "complete":
            raise RejectedRequest(
                404, "the export is still running or has failed. Poll the export for its status."
            )
        if not await asyncio.to_thread(export.path.exists):
            raise RejectedRequest(
                404, "the export's file was deleted, for example because the database was erased."
            )
        return _Download(export, access)

    async def _start_export(
        self, access: Access, entry: DatabaseEntry, options: DumpOptions, at: str | None
    ) -> str:
        if at is not None:
            await access.require(Rules.READ_PAST)
        current = await self._database_manager.open(entry.database_id)
        database = current if at is None else await current.at(at)
        spool = self._directory
        path = await spool.allocate_file_path(entry.database_id)
        ticket = access.ticket

        async def work(disk: Hold, watch: ProgressCallback) -> Exported:
            with write_audit_record_on_exit(ticket.who, Rules.EXPORT_SQL.audit, entry.name):
                async with ticket.client.exports:
                    await access.check_again()
                    disk.grow(0)  # the client's earlier exports have grown meanwhile
                    exported = await database.export(
                        path,
                        kind="sql",
                        tables=options.tables,
                        schema=not options.no_schema,
                        data=not options.no_data,
                        progress=watch,
                    )
                    disk.add(exported.size)
                    return exported

        return self._exports.add(
            access, lambda disk: TrackedSqlExport(entry, path, spool.start_job(partial(work, disk)), spool)
        )

    def _get_export_of_database(self, entry: DatabaseEntry, key: str) -> TrackedSqlExport:
        export = self._exports.get(key)
        if export.database_catalogue_entry.database_id != entry.database_id:
            raise RejectedRequest(404, "the export belongs to another database.")
        return export


def _format_export_status(export: TrackedSqlExport, key: str, base: str) -> dict[str, object]:
    state: dict[str, object] = {
        "success": True,
        "type": "export",
        "status": export.job.status,
        "at_bookmark": key,
        "messages": export.job.take_progress_messages(),
        "error": export.job.error_message,
    }
    if export.job.status == "complete":
        url = f"{base.rstrip('/')}{API_BASE_PATH}{_DOWNLOAD_URL_PATH}/{key}"
        state["result"] = {
            "filename": _download_file_name(export.database_catalogue_entry),
            "signed_url": url,
        }
    return state


def _download_file_name(entry: DatabaseEntry) -> str:
    return f"{entry.name}.sql"
