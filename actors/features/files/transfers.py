"""The open imports and exports of one actor. Their number is limited, and they expire when their client goes silent.

An export copies a snapshot to this node's disk, which must have the free space, and the client reads that file in
parts. The snapshot is therefore held only while the local copy is made, however slow the client is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Generic, Protocol, TypeVar

import msgspec

from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.spool import ImportExportTempFile, ImportExportTempFolder
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error, Overloaded, Unreachable
from raylite.protocol.features.transfer import (
    CloseTransferRequest,
    ExportedFilePart,
    ReadExportPartRequest,
    StartExportRequest,
    TransferOpenedReply,
)
from raylite.runtime.platform import threads
from raylite.runtime.platform.machine import token_hex
from raylite.runtime.platform.stop import CancellationToken
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors


class ImportOrExport(Protocol):
    """An open import or export. Its `temp_file` is removed when it ends."""

    temp_file: ImportExportTempFile

    @property
    def has_work_preventing_expiry(self) -> bool:
        """Whether work is running that must keep the transfer from expiring, even without requests."""

    async def cancel_and_wait(self) -> None:
        """Cancel the running work, and wait until it has stopped."""


ImportOrExportT = TypeVar("ImportOrExportT", bound=ImportOrExport)


class ActiveImportsOrExports(Generic[ImportOrExportT]):
    """The open imports, or the open exports, of one actor.

    All methods must be called on the event loop. No transfer can be opened after `stop`.
    """

    def __init__(self, owner: str) -> None:
        self._actor_name = owner
        self._transfers_by_id: dict[str, ImportOrExportT] = {}
        self._idle_timers: dict[str, asyncio.TimerHandle] = {}
        self._cleanup_tasks: set[asyncio.Task[None]] = set()
        self._opening_count = 0
        self._is_stopped = False

    def reserve_slot(self) -> None:
        """Reserve a slot for a new import or export. Raise `Overloaded` if all `limits.TRANSFERS` are in use.

        The caller must then call `add` or `release_slot`.
        """
        if self._is_stopped:
            raise Unreachable(self._actor_name, "the actor is stopping")
        if self._opening_count + len(self._transfers_by_id) + len(self._cleanup_tasks) >= limits.TRANSFERS:
            raise Overloaded(
                f"{self._actor_name} is already running its maximum of {limits.TRANSFERS} imports or exports",
                limits.TRANSFERS,
                "Try again when one of them has finished.",
            )
        self._opening_count += 1

    def release_slot(self) -> None:
        """Give back a reserved slot, because its transfer could not be opened."""
        self._opening_count -= 1

    def add(self, transfer: ImportOrExportT) -> str:
        """Put a transfer into its reserved slot, and return its id. It expires after a time without requests."""
        self._opening_count -= 1
        key = token_hex(8)
        self._transfers_by_id[key] = transfer
        self._idle_timers[key] = self._start_idle_timer(key)
        if self._is_stopped:
            self.end_transfer(key)
        return key

    def get(self, key: str) -> ImportOrExportT:
        """Return the transfer with this id, and restart its idle timer. Raise `Unreachable` if there is none."""
        transfer = self._transfers_by_id.get(key)
        if transfer is None:
            raise Unreachable(
                f"transfer {key} on {self._actor_name}",
                "the import or export no longer exists. Either the client paused for too long, or the server restarted",
                "Start the import or export again.",
            )
        self._idle_timers[key].cancel()
        self._idle_timers[key] = self._start_idle_timer(key)
        return transfer

    def has_open_transfers(self) -> bool:
        return bool(self._transfers_by_id)

    def __contains__(self, key: str) -> bool:
        return key in self._transfers_by_id

    def end_transfer(self, key: str) -> asyncio.Task[None]:
        """End a transfer. The returned task finishes once the transfer's file is removed."""
        self._idle_timers.pop(key).cancel()
        task = asyncio.get_running_loop().create_task(
            _end_transfer_and_remove_file(self._transfers_by_id.pop(key))
        )
        self._cleanup_tasks.add(task)
        task.add_done_callback(self._cleanup_tasks.discard)
        return task

    async def stop(self) -> None:
        """End all transfers, and wait until their files are removed."""
        self._is_stopped = True
        for key in list(self._transfers_by_id):
            self.end_transfer(key)
        await asyncio.gather(*self._cleanup_tasks)

    def _start_idle_timer(self, key: str) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(limits.TRANSFER_IDLE_SECONDS, self._on_idle_timeout, key)

    def _on_idle_timeout(self, key: str) -> None:
        if self._transfers_by_id[key].has_work_preventing_expiry:
            self._idle_timers[key] = self._start_idle_timer(key)
        else:
            self.end_transfer(key)


async def _end_transfer_and_remove_file(transfer: ImportOrExport) -> None:
    await transfer.cancel_and_wait()
    await threads.run_in_thread(transfer.temp_file.remove)


class SnapshotWithLogPosition(msgspec.Struct, frozen=True):
    """A snapshot of a database file, with the log position (bookmark) of the state that it holds."""

    snapshot: Snapshot
    bookmark: Bookmark


class PastFile:
    """A cached file of a past state. It is held open, so the cache can evict it meanwhile. The methods block."""

    def __init__(self, path: Path, bookmark: Bookmark) -> None:
        self.bookmark = bookmark
        with translate_temp_file_os_errors(path):
            self.size_bytes = path.stat().st_size
            self._file = path.open("rb")

    def copy_to_file_and_close(self, target: Path, on_progress: Callable[[int], None]) -> None:
        """Copy the file. `on_progress` receives the number of bytes copied so far, and may raise to abort."""
        with self._file, translate_temp_file_os_errors(target), target.open("r+b") as copy:
            while block := self._file.read(limits.TRANSFER_PART_BYTES):
                copy.write(block)
                on_progress(copy.tell())

    def close(self) -> None:
        self._file.close()


class FileExport:
    """One export: a file to which a snapshot is being copied, or has been copied."""

    def __init__(
        self, snapshot: Snapshot | PastFile, temp_file: ImportExportTempFile, stop: CancellationToken
    ) -> None:
        self.temp_file = temp_file
        self.size_bytes = snapshot.size_bytes
        self._cancellation_token = stop
        self._copied_bytes = 0
        self._digest = ""
        self._copy_error: Error | None = None
        self._copy_task = asyncio.get_running_loop().create_task(self._copy_snapshot(snapshot))

    @property
    def has_work_preventing_expiry(self) -> bool:
        """Whether running work keeps this export from expiring while its client sends no requests.

        Always False, because an export is useless without its client.
        """
        return False

    async def read_part(self, offset: int) -> ExportedFilePart:
        """Return the part of the export file at `offset`, or only the progress if the file is not complete yet.

        Raise if copying the snapshot failed.
        """
        if not self._copy_task.done():
            await asyncio.wait((self._copy_task,), timeout=limits.TRANSFER_LONG_POLL_SECONDS)
        if self._copy_error is not None:
            raise self._copy_error
        data = b""
        if self._digest:
            data = await threads.run_in_thread(self.temp_file.read, offset, limits.TRANSFER_PART_BYTES)
        return ExportedFilePart(data, self._copied_bytes, self._digest)

    async def cancel_and_wait(self) -> None:
        """Cancel the copy, and wait until it has stopped."""
        self._cancellation_token.cancel()
        await asyncio.wait((self._copy_task,))

    async def _copy_snapshot(self, snapshot: Snapshot | PastFile) -> None:
        """Copy the snapshot to the export file in a thread. Only `_cancellation_token` can end the copy early."""
        try:
            await threads.run_in_thread(
                snapshot.copy_to_file_and_close, self.temp_file.path, self._on_copy_progress
            )
            self._digest = await threads.run_in_thread(
                self.temp_file.compute_content_hash, self._cancellation_token.raise_if_cancelled_or_expired
            )
        except Error as error:
            self._copy_error = error

    def _on_copy_progress(self, copied: int) -> None:
        self._cancellation_token.raise_if_cancelled_or_expired()
        self._copied_bytes = copied


class ExportRequestHandler:
    """Serves the requests with which clients download a copy of the database from one primary or replica.

    `take` returns the snapshot to export, or raises as a query would.
    """

    def __init__(
        self,
        owner: str,
        spool: ImportExportTempFolder,
        take: Callable[[StartExportRequest], Awaitable[SnapshotWithLogPosition | PastFile]],
    ) -> None:
        self._spool = spool
        self._take_snapshot = take
        self._open_exports: ActiveImportsOrExports[FileExport] = ActiveImportsOrExports(owner)
        self.has_open_exports = self._open_exports.has_open_transfers

    def handle_request(
        self, request: StartExportRequest | ReadExportPartRequest | CloseTransferRequest
    ) -> Coroutine[object, object, TransferOpenedReply | ExportedFilePart | None]:
        match request:
            case StartExportRequest():
                return self._open_export(request)
            case ReadExportPartRequest():
                return self._open_exports.get(request.transfer_id).read_part(request.offset)
            case CloseTransferRequest():
                return self._close_export(request.transfer_id)

    async def stop(self) -> None:
        """End all exports. Await this before closing the database file."""
        await self._open_exports.stop()

    async def _open_export(self, request: StartExportRequest) -> TransferOpenedReply:
        stop = CancellationToken(min(request.seconds, limits.IMPORT_EXPORT_TIMEOUT_SECONDS))
        self._open_exports.reserve_slot()
        try:
            taken = await self._take_snapshot(request)
            source = taken if isinstance(taken, PastFile) else taken.snapshot
            try:
                file = await threads.run_in_thread(
                    self._spool.create_file, source.size_bytes, discard=ImportExportTempFile.remove
                )
            except BaseException:  # including a cancellation
                source.close()
                raise
        except BaseException:  # including a cancellation
            self._open_exports.release_slot()
            raise
        export = FileExport(source, file, stop)
        return TransferOpenedReply(self._open_exports.add(export), export.size_bytes, str(taken.bookmark))

    async def _close_export(self, transfer: str) -> None:
        if transfer in self._open_exports:
            await asyncio.shield(self._open_exports.end_transfer(transfer))
