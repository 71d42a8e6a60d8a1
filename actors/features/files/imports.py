"""Receive whole files from clients, store them on the primary's disk, and apply each in one transaction.

The log entry of an import reaches followers and replicas like that of any other transaction, whatever its size. While
an import runs, other writes wait, and reads use other connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path

from raylite.actors.features.files.load import apply_uploaded_file
from raylite.actors.features.files.load_state import FileLoadState
from raylite.actors.features.files.transfers import (
    ActiveImportsOrExports,
    ExportRequestHandler,
    PastFile,
    SnapshotWithLogPosition,
)
from raylite.actors.storage.spool import ImportExportTempFile, ImportExportTempFolder
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.jobs import InternalWriteJob, InternalWriteJobRunner
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error, LimitExceeded, OutcomeUnknown, ParameterError, Unreachable
from raylite.protocol.features.transfer import (
    CloseTransferRequest,
    ImportCommittedReply,
    ImportProgress,
    ImportProgressRequest,
    ReadExportPartRequest,
    RunImportRequest,
    StartExportRequest,
    StartImportUploadRequest,
    TransferFormat,
    TransferOpenedReply,
    TransferReply,
    TransferRequest,
    UploadImportPartRequest,
)
from raylite.runtime.platform import threads
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.stop import CancellationToken
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.stream.connection import Connection

ImportCounter = Callable[[int, int, int, float], None]
"""Receives the statements, rows read, rows written and milliseconds of each committed import."""


class FileImport:
    """One uploaded file to import. It is applied at most once, and accepts no more data once it is being applied."""

    def __init__(
        self, database: str, kind: TransferFormat, size: int, temp_file: ImportExportTempFile
    ) -> None:
        self.database_id = database
        self.file_format = kind
        self.size_bytes = size
        self.temp_file = temp_file
        self.cancellation_token = CancellationToken(limits.IMPORT_EXPORT_TIMEOUT_SECONDS)
        self.file_load_state = FileLoadState(
            temp_file.path, kind, self.cancellation_token.raise_if_cancelled_or_expired
        )
        self.has_started = False
        self.finished_event = asyncio.Event()

    @property
    def has_work_preventing_expiry(self) -> bool:
        """Whether the file is being applied to the database, so that the client is waiting for the import to end."""
        return self.has_started and not self.finished_event.is_set()

    def mark_started(self, request: RunImportRequest) -> None:
        """Mark the import as started. Raise `OutcomeUnknown` if it has been started before."""
        if self.has_started:
            raise OutcomeUnknown(
                f"the database with id {self.database_id}",
                "this import has already been started by an earlier request",
            )
        self.has_started = True
        self.cancellation_token = CancellationToken(
            min(request.seconds, limits.IMPORT_EXPORT_TIMEOUT_SECONDS)
        )
        self.file_load_state = FileLoadState(
            self.temp_file.path,
            self.file_format,
            self.cancellation_token.raise_if_cancelled_or_expired,
            request.file_display_name,
            request.returns_statement_results,
            request.ignores_size_limit,
            self.size_bytes,
        )

    async def write_uploaded_part(self, request: UploadImportPartRequest) -> None:
        if self.has_started:
            raise OutcomeUnknown(
                f"the database with id {self.database_id}",
                "this import has already been started by an earlier request",
            )
        if request.offset < 0 or request.offset + len(request.data) > self.size_bytes:
            raise ParameterError(
                f"the uploaded chunk at offset {request.offset} does not fit in "
                f"the import file of {self.size_bytes} bytes"
            )
        await threads.run_in_thread(self.temp_file.write, request.data, request.offset)

    async def verify_digest(self, digest: str) -> None:
        """Raise `ParameterError` unless the stored file has the digest that the client computed."""
        if (
            await threads.run_in_thread(
                self.temp_file.compute_content_hash, self.cancellation_token.raise_if_cancelled_or_expired
            )
            != digest
        ):
            raise ParameterError(
                "the import file changed while it was being uploaded, so its checksum does not match",
                "Stop writing to the file, then import it again.",
            )

    async def cancel_and_wait(self) -> None:
        """Cancel the import, and wait until it has stopped if it was started."""
        self.cancellation_token.cancel()
        if self.has_started:
            await self.finished_event.wait()


class ImportJob(InternalWriteJob):
    """A job in the primary's write queue that imports a whole uploaded file in one transaction."""

    def __init__(self, load: FileLoadState, seconds: float) -> None:
        super().__init__(seconds)
        self._load_state = load

    def run(self, file: PrimaryDatabaseFile, seconds: float, refusal: Error | None) -> JobResult:
        """Import the uploaded file into the database. After an error, the database is unchanged."""
        return file.run_on_write_connection(
            lambda engine: apply_uploaded_file(engine, self._load_state, seconds, refusal)
        )


class ImportRequestHandler:
    """Serves the requests with which clients upload a file to a primary and import it.

    A primary that is draining (finishing its queries before it stops) neither opens nor starts an import.
    """

    def __init__(
        self,
        owner: str,
        region: str,
        spool: ImportExportTempFolder,
        runner: InternalWriteJobRunner,
        count: ImportCounter,
    ) -> None:
        self._actor_name = owner
        self._region = region
        self._spool = spool
        self._job_runner = runner
        self._count_import = count
        self._open_imports: ActiveImportsOrExports[FileImport] = ActiveImportsOrExports(owner)
        self.has_open_imports = self._open_imports.has_open_transfers

    def is_import_request(self, request: TransferRequest) -> bool:
        match request:
            case (
                StartImportUploadRequest()
                | UploadImportPartRequest()
                | RunImportRequest()
                | ImportProgressRequest()
            ):
                return True
            case CloseTransferRequest():
                return request.transfer_id in self._open_imports
            case _:
                return False

    def handle_request(
        self, request: TransferRequest, connection: Connection | None
    ) -> Coroutine[object, object, TransferReply | None]:
        match request:
            case StartImportUploadRequest():
                return self._open_import(request)
            case UploadImportPartRequest():
                return self._open_imports.get(request.transfer_id).write_uploaded_part(request)
            case RunImportRequest():
                return self._run_import(self._open_imports.get(request.transfer_id), request, connection)
            case ImportProgressRequest():
                return _wait_for_import_progress(self._open_imports.get(request.transfer_id))
            case CloseTransferRequest():
                return self._close_import(request.transfer_id)
            case _:
                raise Unreachable(self._actor_name, "this request is not valid for an import")

    async def stop(self) -> None:
        """End all imports, and cancel those that are running. Await this before closing the database file."""
        await self._open_imports.stop()

    async def _open_import(self, request: StartImportUploadRequest) -> TransferOpenedReply:
        if not 0 <= request.file_bytes <= limits.TRANSFER_BYTES:
            raise LimitExceeded(
                "the size of the import file",
                request.file_bytes,
                limits.TRANSFER_BYTES,
                "bytes",
                "Import the data as several smaller SQL files.",
            )
        self._open_imports.reserve_slot()
        try:
            async with self._job_runner.track_query_once_primary_is_open(request.database_id):
                file = await threads.run_in_thread(
                    self._spool.create_file, request.file_bytes, discard=ImportExportTempFile.remove
                )
        except BaseException:  # including a cancellation
            self._open_imports.release_slot()
            raise
        upload = FileImport(request.database_id, request.file_format, request.file_bytes, file)
        return TransferOpenedReply(self._open_imports.add(upload), request.file_bytes)

    async def _run_import(
        self, upload: FileImport, request: RunImportRequest, connection: Connection | None
    ) -> ImportCommittedReply:
        upload.mark_started(request)
        disconnected: asyncio.Future[str] = connection.close_reason_future if connection else asyncio.Future()
        # An import whose client has gone would only delay other writes.
        disconnected.add_done_callback(lambda _: upload.cancellation_token.cancel())
        try:
            # A drain must wait for the checksum too, because the client already counts the import as started.
            async with self._job_runner.track_query_once_primary_is_open(upload.database_id):
                await upload.verify_digest(request.file_digest)
            bookmark = await self._apply_file_to_database(
                upload.database_id, upload.file_load_state, upload.cancellation_token.seconds_left
            )
        finally:
            upload.finished_event.set()
            disconnected.cancel()
        load = upload.file_load_state
        return ImportCommittedReply(
            bookmark, load.statement_count, self._actor_name, self._region,
            load.changed_row_count, load.rows_read, load.last_row_id, load.final_database_bytes, load.results,
            load.is_over_size_limit,
        )  # fmt: skip

    async def _apply_file_to_database(self, database: str, load: FileLoadState, seconds: float) -> str:
        """Apply an uploaded file to the database, and return the log position after it as a bookmark string.

        It returns, or raises the import's error, only once a quorum has committed what the import saw.
        """
        began = boottime()
        result, mark = await self._job_runner.run(database, ImportJob(load, seconds))
        if result.execution_result.error is not None:
            raise result.execution_result.error
        self._count_import(
            load.statement_count, load.rows_read, load.changed_row_count, 1000 * (boottime() - began)
        )
        return str(mark)

    async def _close_import(self, transfer: str) -> None:
        await asyncio.shield(self._open_imports.end_transfer(transfer))


async def _wait_for_import_progress(upload: FileImport) -> ImportProgress:
    """Return an import's progress when the import ends, or after a short wait. The client polls with this request."""
    await wait_for_event(upload.finished_event, limits.TRANSFER_LONG_POLL_SECONDS)
    return ImportProgress(upload.file_load_state.applied_bytes)


class PrimaryImportExportHandler:
    """Serves the export and import requests of one primary.

    They queue like writes, and respond only with committed state.

    Args:
        name: The primary's name.
        region: The primary's region.
        get_past_file: Returns the cached file of a past state.
    """

    def __init__(
        self,
        name: str,
        region: str,
        spool: ImportExportTempFolder,
        runner: InternalWriteJobRunner,
        count: ImportCounter,
        get_past_file: Callable[[Bookmark], Awaitable[Path]],
    ) -> None:
        self._actor_name = name
        self._get_past_file = get_past_file
        self._job_runner = runner
        self._exports = ExportRequestHandler(name, spool, self._take_export_snapshot)
        self._imports = ImportRequestHandler(name, region, spool, runner, count)

    def handle_request(
        self, request: TransferRequest, connection: Connection | None
    ) -> Awaitable[TransferReply | None]:
        """Serve one request of an import or export. A running import is cancelled if its client's connection closes."""
        if self._imports.is_import_request(request):
            return self._imports.handle_request(request, connection)
        if isinstance(request, StartExportRequest | ReadExportPartRequest | CloseTransferRequest):
            return self._exports.handle_request(request)
        raise Unreachable(
            self._actor_name, "the primary no longer has this import", "Start the import again."
        )

    def has_open_transfers(self) -> bool:
        return self._exports.has_open_exports() or self._imports.has_open_imports()

    async def stop(self) -> None:
        await self._exports.stop()
        await self._imports.stop()

    async def _take_export_snapshot(self, request: StartExportRequest) -> SnapshotWithLogPosition | PastFile:
        await self._job_runner.wait_until_primary_is_open(limits.TRANSFER_PART_TIMEOUT_SECONDS)
        if request.at:
            goal = Bookmark.parse(request.at)
            return await threads.run_in_thread(
                PastFile, await self._get_past_file(goal), goal, discard=PastFile.close
            )
        return await take_snapshot(self._job_runner, request.database_id, request.min_bookmark)


class _SnapshotJob(InternalWriteJob):
    """A job in the write queue that opens a snapshot of the database between two writes."""

    def __init__(self, bookmark: str, seconds: float) -> None:
        super().__init__(seconds, bookmark)
        self.taken: SnapshotWithLogPosition | None = None
        self._is_abandoned = False

    def run(self, file: PrimaryDatabaseFile, seconds: float, refusal: Error | None) -> JobResult:
        snapshot, result = file.snapshot()
        self.taken = SnapshotWithLogPosition(snapshot, result.newest_seen_log_position)
        if self._is_abandoned:
            snapshot.close()
        return result

    def abandon(self) -> None:
        """Close the snapshot, even if the writer's thread has yet to open it.

        Each thread sets its own attribute before it reads the other's, so at least one of them closes the snapshot.
        """
        self._is_abandoned = True
        if self.taken is not None:
            self.taken.snapshot.close()


async def take_snapshot(
    runner: InternalWriteJobRunner,
    database_id: str,
    bookmark: str,
    seconds: float = limits.TRANSFER_PART_TIMEOUT_SECONDS,
) -> SnapshotWithLogPosition:
    """Return a snapshot of the primary's file, once its state is committed. The caller closes the snapshot."""
    job = _SnapshotJob(bookmark, seconds)
    try:
        await runner.run(database_id, job)
    except BaseException:  # including a cancellation
        job.abandon()
        raise
    assert job.taken is not None, "the job has run"
    return job.taken
