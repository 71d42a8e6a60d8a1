"""Imports a file into a database in one transaction.

The client uploads the file in parts, and the primary stores them in a temporary file. The primary applies that file
only when it is complete, so the transaction never waits for the network. Memory use is bounded on both sides.
"""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

from raylite.client.features.files.requests import (
    TransferRequestSender,
    close_transfer_on_exit,
    run_transfer_with_restarts,
    run_with_bounded_concurrency,
)
from raylite.files import pipes
from raylite.files.dumps.input_files import prepare_import_file
from raylite.files.local_files import copy_to_file_if_stream, temporary_folder
from raylite.files.text import check_encoding_name
from raylite.files.transfers import ImportedFile, ProgressCallback, Step, run_on_thread
from raylite.protocol import limits
from raylite.protocol.errors import NoReply, OutcomeUnknown, Unreachable
from raylite.protocol.features.transfer import (
    UNNAMED_IMPORT_FILE_DISPLAY_NAME,
    ImportCommittedReply,
    ImportProgress,
    ImportProgressRequest,
    RunImportRequest,
    StartImportUploadRequest,
    TransferFormat,
    TransferOpenedReply,
    TransferReply,
    UploadImportPartRequest,
)
from raylite.router.query.router import Router
from raylite.runtime.platform.stop import CancellationToken
from raylite.runtime.platform.transfer_files import compute_file_digest, translate_temp_file_os_errors


class Importer:
    """Imports one file into a database.

    `stop` holds its deadline and cancellation, and `progress` receives progress reports.
    """

    def __init__(
        self,
        router: Router,
        database_id: str,
        stop: CancellationToken,
        progress: ProgressCallback,
        ignores_size_limit: bool = False,
    ) -> None:
        self._router = router
        self._database_id = database_id
        self._stop = stop
        self._on_progress = progress
        self._ignores_size_limit = ignores_size_limit

    async def run(self, path: Path, name: str | None = None, encoding: str | None = None) -> ImportedFile:
        """Import a SQL or SQLite file. Error messages call it `name`, which defaults to its path.

        Raises the error of the first statement that fails, or `OutcomeUnknown` if the primary's response
        is lost and the import may have committed.
        """
        check_encoding_name(encoding)
        size, found = await self._prepare_and_import_file(
            path, name or pipes.input_name_for_errors(path), encoding, keeps_results=False
        )
        return ImportedFile(
            str(path), size, found.statement_count, found.bookmark, found.served_by,
            found.changed_row_count, found.rows_read, found.last_row_id, found.database_bytes, found.primary_region,
            found.is_over_size_limit,
        )  # fmt: skip

    async def run_with_statement_results(self, path: Path) -> ImportCommittedReply:
        """Import a file in one transaction, and return the primary's response with the statements' results."""
        _, found = await self._prepare_and_import_file(
            path, pipes.input_name_for_errors(path), None, keeps_results=True
        )
        return found

    async def _prepare_and_import_file(
        self, path: Path, name: str, encoding: str | None, *, keeps_results: bool
    ) -> tuple[int, ImportCommittedReply]:
        """Prepare, upload and apply a file. Return its decompressed size, and the primary's response."""
        stop = self._stop
        with temporary_folder() as folder:
            path = await run_on_thread(
                partial(copy_to_file_if_stream, path, folder, stop, self._on_progress), stop
            )
            path, kind, size = await run_on_thread(
                partial(
                    prepare_import_file, path, name, folder, stop.raise_if_cancelled_or_expired, encoding
                ),
                stop,
            )
            if kind is TransferFormat.SQLITE:
                await run_on_thread(
                    partial(_snapshot_sqlite_file, path, name, folder / "database", stop), stop
                )
                path = folder / "database"
            return size, await self.upload_and_apply(path, kind, name, keeps_results=keeps_results)

    async def upload_and_apply(
        self,
        path: Path,
        kind: TransferFormat,
        name: str = UNNAMED_IMPORT_FILE_DISPLAY_NAME,
        *,
        keeps_results: bool = False,
    ) -> ImportCommittedReply:
        """Upload a file without converting it, have the primary import it, and return the primary's response.

        Error messages call the file `name`. With `keeps_results`, the response has the statements' results.
        """
        size, digest = await run_on_thread(partial(self._file_size_and_digest, path), self._stop)
        name = name.encode(errors="replace").decode()

        async def attempt() -> ImportCommittedReply:
            peer = TransferRequestSender(
                self._router, await self._router.get_primary_actor_name(), self._stop
            )
            opened = await peer.send_read_only_request(
                StartImportUploadRequest(self._database_id, kind, size), TransferOpenedReply
            )
            async with close_transfer_on_exit(peer, opened.transfer_id):
                await self._upload_file_parts(peer, opened, path)
                request = RunImportRequest(
                    opened.transfer_id,
                    digest,
                    self._stop.seconds_left,
                    name,
                    keeps_results,
                    self._ignores_size_limit,
                )
                return await self._apply_uploaded_file(peer, request, size)

        return await run_transfer_with_restarts(self._router, self._database_id, self._stop, attempt)

    async def _upload_file_parts(
        self, peer: TransferRequestSender, opened: TransferOpenedReply, path: Path
    ) -> None:
        done = 0

        async def write(offset: int) -> None:
            nonlocal done
            # Another part's failure cancels this read. That must not cancel the import, which can start again.
            data = await run_on_thread(partial(_read_upload_part, path, offset))
            try:
                await peer.send(UploadImportPartRequest(opened.transfer_id, offset, data))
            except NoReply as error:
                raise Unreachable(
                    f"cannot upload the import file to {peer.target_actor_name}", error.reason
                ) from error
            done += len(data)
            self._on_progress(Step("sending", done, opened.file_bytes))

        await run_with_bounded_concurrency(
            write(offset) for offset in range(0, opened.file_bytes, limits.TRANSFER_PART_BYTES)
        )

    async def _apply_uploaded_file(
        self, peer: TransferRequestSender, request: RunImportRequest, size: int
    ) -> ImportCommittedReply:
        """Have the primary import the uploaded file, and return its response.

        Raise `OutcomeUnknown` if the response is lost, because the import may have committed.
        """
        running = asyncio.ensure_future(
            peer.send(request, request.seconds + limits.CLIENT_WAIT_PAST_TIMEOUT_SECONDS)
        )
        try:
            while not running.done():
                await self._report_progress(peer, request, size, running)
            reply = running.result()
        except NoReply as error:
            raise OutcomeUnknown(
                self._router.name, f"the import got no response ({error.summary})"
            ) from error
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        if not isinstance(reply, ImportCommittedReply):
            reason = (
                f"{peer.target_actor_name} sent an unexpected response to the import ({type(reply).__name__})"
            )
            raise OutcomeUnknown(self._router.name, reason)
        return reply

    async def _report_progress(
        self,
        peer: TransferRequestSender,
        request: RunImportRequest,
        size: int,
        running: asyncio.Future[TransferReply | None],
    ) -> None:
        """Poll the primary once for the import's progress, and pass it to the progress callback.

        Return early if `running`, the import request, completes.
        """
        asked = asyncio.ensure_future(
            peer.send_read_only_request(ImportProgressRequest(request.transfer_id), ImportProgress)
        )
        try:
            await asyncio.wait((asked, running), return_when=asyncio.FIRST_COMPLETED)
            if asked.done() and asked.exception() is None:
                self._on_progress(Step("applying", asked.result().applied_bytes, size))
            elif asked.done():
                await asyncio.wait((running,), timeout=limits.TRANSFER_LONG_POLL_SECONDS)
        finally:
            asked.cancel()
            await asyncio.gather(asked, return_exceptions=True)

    def _file_size_and_digest(self, path: Path) -> tuple[int, str]:
        with translate_temp_file_os_errors(path):
            return path.stat().st_size, compute_file_digest(path, self._stop.raise_if_cancelled_or_expired)


def _read_upload_part(path: Path, offset: int) -> bytes:
    with translate_temp_file_os_errors(path), path.open("rb", buffering=0) as file:
        file.seek(offset)
        return file.read(limits.TRANSFER_PART_BYTES)


def _snapshot_sqlite_file(path: Path, name: str, target: Path, stop: CancellationToken) -> None:
    from raylite.files.dumps import sqlite_files  # noqa: PLC0415 - it imports SQLite

    sqlite_files.copy_database_for_import(path, name, target, stop)
