"""Transfers under way at one actor: bounded in number, given up when nobody asks for them any more.

An export copies a snapshot on this node's disk, which needs the room, and lets drivers read that copy in parts. So the
snapshot is held for as long as a local copy takes, however slow the driver is.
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
from raylite.policies.features.transfer import CloseTransfer, Opened, OpenExport, Part, ReadExport


class Transfer(Protocol):
    """One of them. file: removed when it ends; busy: work on it goes on, so it is not idle."""

    file: SpoolFile

    @property
    def busy(self) -> bool:
        """Whether something is under way that nobody need ask for."""
        ...

    async def end(self) -> None:
        """Stop what is under way, and wait for that."""
        ...


T = TypeVar("T", bound=Transfer)


class Transfers(Generic[T]):
    """The transfers of one kind. All methods belong to the actor's loop; after `stop` none is begun."""

    def __init__(self, owner: str) -> None:
        self._owner = owner
        self._held: dict[str, T] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._endings: set[asyncio.Task[None]] = set()
        self._opening = 0
        self._stopped = False

    def reserve(self) -> None:
        """Counts one that is about to be made; raises `Overloaded`. `hold` or `release` must follow."""
        if self._stopped:
            raise Unreachable(self._owner, "the actor is stopping")
        if self._opening + len(self._held) + len(self._endings) >= limits.TRANSFERS:
            raise Overloaded(
                f"{self._owner} is already running its maximum of {limits.TRANSFERS} imports or exports",
                limits.TRANSFERS,
                "Try again when one of them has finished.",
            )
        self._opening += 1

    def release(self) -> None:
        """One that was reserved is not made."""
        self._opening -= 1

    def hold(self, transfer: T) -> str:
        """The id of one that was reserved; it is ended once nobody has asked for it for a while."""
        self._opening -= 1
        key = token_hex(8)
        self._held[key] = transfer
        self._timers[key] = self._timer(key)
        if self._stopped:
            self.drop(key)
        return key

    def get(self, key: str) -> T:
        """The transfer of this id; raises `Unreachable` if there is none."""
        found = self._held.get(key)
        if found is None:
            raise Unreachable(
                f"transfer {key} on {self._owner}",
                "the import or export no longer exists. Either the client paused for too long, or the server restarted",
                "Start the import or export again.",
            )
        self._timers[key].cancel()
        self._timers[key] = self._timer(key)
        return found

    def any_open(self) -> bool:
        """Return whether a client holds a transfer."""
        return bool(self._held)

    def __contains__(self, key: str) -> bool:
        return key in self._held

    def drop(self, key: str) -> asyncio.Task[None]:
        """Ends a held transfer; the task is done when its file is gone."""
        self._timers.pop(key).cancel()
        task = asyncio.get_running_loop().create_task(_end(self._held.pop(key)))
        self._endings.add(task)
        task.add_done_callback(self._endings.discard)
        return task

    async def stop(self) -> None:
        """Ends all."""
        self._stopped = True
        for key in list(self._held):
            self.drop(key)
        await asyncio.gather(*self._endings)

    def _timer(self, key: str) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(limits.TRANSFER_IDLE_SECONDS, self._idle, key)

    def _idle(self, key: str) -> None:
        if self._held[key].busy:
            self._timers[key] = self._timer(key)
        else:
            self.drop(key)


async def _end(transfer: Transfer) -> None:
    await transfer.end()
    await threads.run(transfer.file.remove)


class Taken(msgspec.Struct, frozen=True):
    """A snapshot, and the bookmark that it is at."""

    snapshot: Snapshot
    bookmark: Bookmark


class Export:
    """One copy in the making, or made."""

    def __init__(self, snapshot: Snapshot, file: SpoolFile, stop: Stop) -> None:
        self.file, self.size = file, snapshot.size
        self._stop, self._copied, self._digest = stop, 0, ""
        self._error: Error | None = None
        self._work = asyncio.get_running_loop().create_task(self._copy(snapshot))

    @property
    def busy(self) -> bool:
        """Never: an export that nobody asks for is of no use."""
        return False

    async def part(self, offset: int) -> Part:
        """What there is from `offset` on; raises why the copy failed."""
        if not self._work.done():
            await asyncio.wait((self._work,), timeout=limits.TRANSFER_HOLD_SECONDS)
        if self._error is not None:
            raise self._error
        data = b""
        if self._digest:
            data = await threads.run(self.file.read, offset, limits.TRANSFER_PART_BYTES)
        return Part(data, self._copied, self._digest)

    async def end(self) -> None:
        """See `Transfer`."""
        self._stop.cancel()
        await asyncio.wait((self._work,))

    async def _copy(self, snapshot: Snapshot) -> None:
        """Copy the snapshot in a thread. Only `_stop` ends that early."""
        try:
            await threads.run(snapshot.copy, self.file.path, self._advance)
            self._digest = await threads.run(self.file.digest, self._stop.check)
        except Error as error:
            self._error = error

    def _advance(self, copied: int) -> None:
        self._stop.check()
        self._copied = copied


class Exports:
    """The exports of one actor. take: a snapshot that shows what was asked for; raises what a query would."""

    def __init__(self, owner: str, spool: Spool, take: Callable[[OpenExport], Awaitable[Taken]]) -> None:
        self._spool, self._take = spool, take
        self._transfers: Transfers[Export] = Transfers(owner)
        self.any_open = self._transfers.any_open

    def answer(
        self, request: OpenExport | ReadExport | CloseTransfer
    ) -> Coroutine[object, object, Opened | Part | None]:
        """The answer to a request."""
        match request:
            case OpenExport():
                return self._open(request)
            case ReadExport():
                return self._transfers.get(request.transfer).part(request.offset)
            case CloseTransfer():
                return self._close(request.transfer)

    async def stop(self) -> None:
        """Ends all; to be awaited before the copy is closed."""
        await self._transfers.stop()

    async def _open(self, request: OpenExport) -> Opened:
        stop = Stop(min(request.seconds, limits.TRANSFER_SECONDS))
        self._transfers.reserve()
        try:
            taken = await self._take(request)
            try:
                file = await threads.run(self._spool.create, taken.snapshot.size, discard=SpoolFile.remove)
            except BaseException:  # a cancellation, too; it goes on
                taken.snapshot.close()
                raise
        except BaseException:  # a cancellation, too; it goes on
            self._transfers.release()
            raise
        export = Export(taken.snapshot, file, stop)
        return Opened(self._transfers.hold(export), export.size, str(taken.bookmark))

    async def _close(self, transfer: str) -> None:
        if transfer in self._transfers:
            await asyncio.shield(self._transfers.drop(transfer))
