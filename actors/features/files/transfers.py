"""The open imports and exports of one actor. Their number is limited, and they expire when their client goes silent.

An export copies a snapshot to this node's disk, which must have the free space, and the client reads that file in
parts. The snapshot is therefore held only while the local copy is made, however slow the client is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Generic, Protocol, TypeVar

import msgspec

from raylite.actors.platform import threads
from raylite.actors.platform.machine import token_hex
from raylite.actors.platform.stop import Stop
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.spool import Spool, SpoolFile
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Error, Overloaded, Unreachable
from raylite.policies.features.transfer import (
    CloseTransfer,
    ExportPart,
    OpenExport,
    ReadExport,
    TransferOpened,
)


class Transfer(Protocol):
    """An open import or export. Its `file` is removed when it ends."""

    file: SpoolFile

    @property
    def busy(self) -> bool:
        """Whether work is running that must keep the transfer from expiring, even without requests."""
        ...

    async def end(self) -> None:
        """Cancel the running work, and wait until it has stopped."""
        ...


T = TypeVar("T", bound=Transfer)


class OpenTransfers(Generic[T]):
    """The open imports, or the open exports, of one actor.

    All methods must be called on the event loop. No transfer can be opened after `stop`.
    """

    def __init__(self, owner: str) -> None:
        self._owner = owner
        self._open: dict[str, T] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._cleanup_tasks: set[asyncio.Task[None]] = set()
        self._reserved_slots = 0
        self._stopped = False

    def reserve(self) -> None:
        """Reserve a slot for a new transfer, or raise `Overloaded`. The caller must then call `add` or `release`."""
        if self._stopped:
            raise Unreachable(self._owner, "the actor is stopping")
        if self._reserved_slots + len(self._open) + len(self._cleanup_tasks) >= limits.TRANSFERS:
            raise Overloaded(
                f"{self._owner} is already running its maximum of {limits.TRANSFERS} imports or exports",
                limits.TRANSFERS,
                "Try again when one of them has finished.",
            )
        self._reserved_slots += 1

    def release(self) -> None:
        """Give back a reserved slot, because its transfer could not be opened."""
        self._reserved_slots -= 1

    def add(self, transfer: T) -> str:
        """Put a transfer into its reserved slot, and return its id. It expires after a time without requests."""
        self._reserved_slots -= 1
        key = token_hex(8)
        self._open[key] = transfer
        self._timers[key] = self._start_idle_timer(key)
        if self._stopped:
            self.drop(key)
        return key

    def get(self, key: str) -> T:
        """Return the transfer with this id, and restart its idle timer. Raise `Unreachable` if there is none."""
        transfer = self._open.get(key)
        if transfer is None:
            raise Unreachable(
                f"transfer {key} on {self._owner}",
                "the import or export no longer exists. Either the client paused for too long, or the server restarted",
                "Start the import or export again.",
            )
        self._timers[key].cancel()
        self._timers[key] = self._start_idle_timer(key)
        return transfer

    def any_open(self) -> bool:
        """Return whether a client holds a transfer."""
        return bool(self._open)

    def __contains__(self, key: str) -> bool:
        return key in self._open

    def drop(self, key: str) -> asyncio.Task[None]:
        """End a transfer. The returned task finishes once the transfer's file is removed."""
        self._timers.pop(key).cancel()
        task = asyncio.get_running_loop().create_task(_end_transfer(self._open.pop(key)))
        self._cleanup_tasks.add(task)
        task.add_done_callback(self._cleanup_tasks.discard)
        return task

    async def stop(self) -> None:
        """End all transfers, and wait until their files are removed."""
        self._stopped = True
        for key in list(self._open):
            self.drop(key)
        await asyncio.gather(*self._cleanup_tasks)

    def _start_idle_timer(self, key: str) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(limits.TRANSFER_IDLE_SECONDS, self._expire, key)

    def _expire(self, key: str) -> None:
        if self._open[key].busy:
            self._timers[key] = self._start_idle_timer(key)
        else:
            self.drop(key)


async def _end_transfer(transfer: Transfer) -> None:
    await transfer.end()
    await threads.run(transfer.file.remove)


class BookmarkedSnapshot(msgspec.Struct, frozen=True):
    """A snapshot of a database file, with the bookmark of its state."""

    snapshot: Snapshot
    bookmark: Bookmark


class Export:
    """One export: a file to which a snapshot is being copied, or has been copied."""

    def __init__(self, snapshot: Snapshot, file: SpoolFile, stop: Stop) -> None:
        self.file, self.size = file, snapshot.size
        self._stop, self._copied, self._digest = stop, 0, ""
        self._error: Error | None = None
        self._work = asyncio.get_running_loop().create_task(self._copy(snapshot))

    @property
    def busy(self) -> bool:
        """Always False, because an export is useless once its client has stopped sending requests."""
        return False

    async def part(self, offset: int) -> ExportPart:
        """Return the part of the export file at `offset`, or only the progress if the file is not complete yet.

        Raise if copying the snapshot failed.
        """
        if not self._work.done():
            await asyncio.wait((self._work,), timeout=limits.TRANSFER_HOLD_SECONDS)
        if self._error is not None:
            raise self._error
        data = b""
        if self._digest:
            data = await threads.run(self.file.read, offset, limits.TRANSFER_PART_BYTES)
        return ExportPart(data, self._copied, self._digest)

    async def end(self) -> None:
        """Cancel the copy, and wait until it has stopped."""
        self._stop.cancel()
        await asyncio.wait((self._work,))

    async def _copy(self, snapshot: Snapshot) -> None:
        """Copy the snapshot to the export file in a thread. Only `_stop` can end the copy early."""
        try:
            await threads.run(snapshot.copy, self.file.path, self._on_progress)
            self._digest = await threads.run(self.file.digest, self._stop.check)
        except Error as error:
            self._error = error

    def _on_progress(self, copied: int) -> None:
        self._stop.check()
        self._copied = copied


class Exports:
    """Serves the export requests of one actor. `take` returns the snapshot to export, or raises as a query would."""

    def __init__(
        self, owner: str, spool: Spool, take: Callable[[OpenExport], Awaitable[BookmarkedSnapshot]]
    ) -> None:
        self._spool, self._take = spool, take
        self._transfers: OpenTransfers[Export] = OpenTransfers(owner)
        self.any_open = self._transfers.any_open

    def answer(
        self, request: OpenExport | ReadExport | CloseTransfer
    ) -> Coroutine[object, object, TransferOpened | ExportPart | None]:
        """Serve one request of an export."""
        match request:
            case OpenExport():
                return self._open(request)
            case ReadExport():
                return self._transfers.get(request.transfer).part(request.offset)
            case CloseTransfer():
                return self._close(request.transfer)

    async def stop(self) -> None:
        """End all exports. Await this before closing the database file."""
        await self._transfers.stop()

    async def _open(self, request: OpenExport) -> TransferOpened:
        stop = Stop(min(request.seconds, limits.TRANSFER_SECONDS))
        self._transfers.reserve()
        try:
            taken = await self._take(request)
            try:
                file = await threads.run(self._spool.create, taken.snapshot.size, discard=SpoolFile.remove)
            except BaseException:  # including a cancellation
                taken.snapshot.close()
                raise
        except BaseException:  # including a cancellation
            self._transfers.release()
            raise
        export = Export(taken.snapshot, file, stop)
        return TransferOpened(self._transfers.add(export), export.size, str(taken.bookmark))

    async def _close(self, transfer: str) -> None:
        if transfer in self._transfers:
            await asyncio.shield(self._transfers.drop(transfer))
