"""Receive whole files from clients, store them on the primary's disk, and apply each in one transaction.

The log entry of an import reaches followers and replicas like that of any other transaction, whatever its size. While
an import runs, other writes wait, and reads use other connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine
from contextlib import ExitStack

from raylite.actors.features.files.load import apply_load
from raylite.actors.features.files.load_state import Load
from raylite.actors.features.files.transfers import BookmarkedSnapshot, Exports, OpenTransfers
from raylite.actors.platform import threads
from raylite.actors.platform.stop import Stop
from raylite.actors.storage.spool import Spool, SpoolFile
from raylite.actors.stream.connection import Connection
from raylite.actors.writer.file import JobResult, PrimaryFile
from raylite.actors.writer.jobs import FileJob, JobRunner
from raylite.policies import limits
from raylite.policies.errors import Error, LimitExceeded, OutcomeUnknown, ParameterError, Unreachable
from raylite.policies.features.transfer import (
    CloseTransfer,
    ImportCommitted,
    ImportProgress,
    OpenExport,
    OpenImport,
    ReadExport,
    RunImport,
    TransferFormat,
    TransferOpened,
    TransferReply,
    TransferRequest,
    WatchImport,
    WriteImport,
)


class Import:
    """One uploaded file to import. It is applied at most once, and accepts no more data once it is being applied."""

    def __init__(self, database: str, kind: TransferFormat, size: int, file: SpoolFile) -> None:
        self.database, self.kind, self.size, self.file = database, kind, size, file
        self.stop = Stop(limits.TRANSFER_SECONDS)
        self.load = Load(file.path, kind, self.stop.check)
        self.has_started = False
        self.finished = asyncio.Event()

    @property
    def busy(self) -> bool:
        """Whether the file is being applied to the database, so that the client is waiting for the import to end."""
        return self.has_started and not self.finished.is_set()

    def begin(self, request: RunImport) -> None:
        """Mark the import as started. Raise `OutcomeUnknown` if it has been started before."""
        if self.has_started:
            raise OutcomeUnknown(
                f"the database with id {self.database}",
                "this import has already been started by an earlier request",
            )
        self.has_started = True
        self.stop = Stop(min(request.seconds, limits.TRANSFER_SECONDS))
        self.load = Load(self.file.path, self.kind, self.stop.check, request.name, request.keeps_results)

    async def write(self, request: WriteImport) -> None:
        """Store one uploaded part of the file."""
        if self.has_started:
            raise OutcomeUnknown(
                f"the database with id {self.database}",
                "this import has already been started by an earlier request",
            )
        if request.offset < 0 or request.offset + len(request.data) > self.size:
            raise ParameterError(
                f"the uploaded chunk at offset {request.offset} does not fit in the import file of {self.size} bytes"
            )
        await threads.run(self.file.write, request.data, request.offset)

    async def verify_digest(self, digest: str) -> None:
        """Raise `ParameterError` unless the stored file has the digest that the client computed."""
        if await threads.run(self.file.digest, self.stop.check) != digest:
            raise ParameterError(
                "the import file changed while it was being uploaded, so its checksum does not match",
                "Stop writing to the file, then import it again.",
            )

    async def end(self) -> None:
        """Cancel the import, and wait until it has stopped if it was started."""
        self.stop.cancel()
        if self.has_started:
            await self.finished.wait()


class ImportJob(FileJob):
    """Applies a whole file in one transaction."""

    def __init__(self, load: Load, seconds: float) -> None:
        super().__init__(seconds)
        self._load = load

    def run(self, file: PrimaryFile, seconds: float, refusal: Error | None) -> JobResult:
        """Apply the file. After an error, the database is unchanged."""
        return file.apply(lambda engine: apply_load(engine, self._load, seconds, refusal))


class Imports:
    """Serves the import requests of one primary. A primary that is draining neither opens nor starts an import."""

    def __init__(self, owner: str, region: str, spool: Spool, runner: JobRunner) -> None:
        self._owner, self._region, self._spool, self._runner = owner, region, spool, runner
        self._transfers: OpenTransfers[Import] = OpenTransfers(owner)
        self.any_open = self._transfers.any_open

    def handles(self, request: TransferRequest) -> bool:
        """Return whether the request concerns an import rather than an export."""
        match request:
            case OpenImport() | WriteImport() | RunImport() | WatchImport():
                return True
            case CloseTransfer():
                return request.transfer in self._transfers
            case _:
                return False

    def answer(
        self, request: TransferRequest, connection: Connection | None
    ) -> Coroutine[object, object, TransferReply | None]:
        """Serve a request to open, upload, run, poll or close an import."""
        match request:
            case OpenImport():
                return self._open(request)
            case WriteImport():
                return self._transfers.get(request.transfer).write(request)
            case RunImport():
                return self._run(self._transfers.get(request.transfer), request, connection)
            case WatchImport():
                return _await_progress(self._transfers.get(request.transfer))
            case CloseTransfer():
                return self._close(request.transfer)
            case _:
                raise Unreachable(self._owner, "this request is not valid for an import")

    async def stop(self) -> None:
        """End all imports, and cancel those that are running. Await this before closing the database file."""
        await self._transfers.stop()

    async def _open(self, request: OpenImport) -> TransferOpened:
        if not 0 <= request.size <= limits.TRANSFER_BYTES:
            raise LimitExceeded(
                "the size of the import file",
                request.size,
                limits.TRANSFER_BYTES,
                "bytes",
                "Import the data as several smaller SQL files.",
            )
        self._transfers.reserve()
        try:
            async with self._runner.count_as_query_once_open(request.database):
                file = await threads.run(self._spool.create, request.size, discard=SpoolFile.remove)
        except BaseException:  # including a cancellation
            self._transfers.release()
            raise
        upload = Import(request.database, request.kind, request.size, file)
        return TransferOpened(self._transfers.add(upload), request.size)

    async def _run(
        self, upload: Import, request: RunImport, connection: Connection | None
    ) -> ImportCommitted:
        upload.begin(request)
        disconnected: asyncio.Future[str] = connection.closed if connection else asyncio.Future()
        disconnected.add_done_callback(lambda _: upload.stop.cancel())  # it would only delay other writes
        try:
            # A drain must wait for the checksum too, because the client already counts the import as started.
            async with self._runner.count_as_query_once_open(upload.database):
                await upload.verify_digest(request.digest)
            bookmark = await self._apply(upload.database, upload.load, upload.stop.seconds_left)
        finally:
            upload.finished.set()
            disconnected.cancel()
        load = upload.load
        return ImportCommitted(
            bookmark, load.statements, self._owner, self._region,
            load.changes, load.rows_read, load.last_row_id, load.size_after, load.results,
        )  # fmt: skip

    async def _apply(self, database: str, load: Load, seconds: float) -> str:
        """Apply a whole file to the database, and return the bookmark after it or raise the import's error.

        Either happens only once the database state that the import saw is committed by a quorum.
        """
        result, mark = await self._runner.run(database, ImportJob(load, seconds))
        if result.execution.error is not None:
            raise result.execution.error
        return str(mark)

    async def _close(self, transfer: str) -> None:
        await asyncio.shield(self._transfers.drop(transfer))


async def _await_progress(upload: Import) -> ImportProgress:
    """Return an import's progress when the import ends, or after a short wait. The client polls with this request."""
    try:
        async with asyncio.timeout(limits.TRANSFER_HOLD_SECONDS):
            await upload.finished.wait()
    except TimeoutError:
        return ImportProgress(upload.load.done)
    return ImportProgress(upload.load.done)


class PrimaryTransfers:
    """Serves the export and import requests of one primary.

    They queue like writes, and respond only with committed state.

    Args:
        name: The primary's name.
        region: The primary's region.
    """

    def __init__(self, name: str, region: str, spool: Spool, runner: JobRunner) -> None:
        self._name, self._runner = name, runner
        self._exports = Exports(name, spool, self._snapshot)
        self._imports = Imports(name, region, spool, runner)

    def answer(
        self, request: TransferRequest, connection: Connection | None
    ) -> Awaitable[TransferReply | None]:
        """Serve one request of an import or export. A running import is cancelled if its client's connection closes."""
        if self._imports.handles(request):
            return self._imports.answer(request, connection)
        if isinstance(request, OpenExport | ReadExport | CloseTransfer):
            return self._exports.answer(request)
        raise Unreachable(self._name, "the primary no longer has this import", "Start the import again.")

    def any_open(self) -> bool:
        """Return whether a client holds an import or export."""
        return self._exports.any_open() or self._imports.any_open()

    async def stop(self) -> None:
        """End all imports and exports."""
        await self._exports.stop()
        await self._imports.stop()

    async def _snapshot(self, request: OpenExport) -> BookmarkedSnapshot:
        await self._runner.wait(limits.TRANSFER_CALL_SECONDS)
        return await take_snapshot(self._runner, request.database, request.bookmark)


class _SnapshotJob(FileJob):
    """A writer job that opens a snapshot between two writes, and registers it with `cleanup` to be closed."""

    taken: BookmarkedSnapshot

    def __init__(self, bookmark: str, cleanup: ExitStack) -> None:
        super().__init__(limits.TRANSFER_CALL_SECONDS, bookmark)
        self._cleanup = cleanup

    def run(self, file: PrimaryFile, seconds: float, refusal: Error | None) -> JobResult:
        snapshot, result = file.snapshot()
        self._cleanup.callback(snapshot.close)
        self.taken = BookmarkedSnapshot(snapshot, result.position)
        return result


async def take_snapshot(runner: JobRunner, database_id: str, bookmark: str) -> BookmarkedSnapshot:
    """Return a snapshot of the primary's file, once its state is committed. The caller closes the snapshot."""
    with ExitStack() as cleanup:
        job = _SnapshotJob(bookmark, cleanup)
        await runner.run(database_id, job)
        cleanup.pop_all()
    return job.taken
