"""Imports a file into a database in one transaction.

The client uploads the file in parts, and the primary stores them in a temporary file. The primary applies that file
only when it is complete, so the transaction never waits for the network. Memory use is bounded on both sides.
"""

from __future__ import annotations

import asyncio
import os
from functools import partial
from pathlib import Path

from raylite.actors.platform.stop import Stop
from raylite.actors.platform.transfer_files import digest_of, translated
from raylite.policies import limits
from raylite.policies.errors import (
    NoReply,
    OutcomeUnknown,
    Unreachable,
)
from raylite.policies.features.transfer import (
    UNNAMED,
    Imported,
    Kind,
    Opened,
    OpenImport,
    RunImport,
    TransferReply,
    Watched,
    WatchImport,
    WriteImport,
)
from raylite.router.features.files.transfer import pipes
from raylite.router.features.files.transfer.input_files import prepare
from raylite.router.features.files.transfer.local_files import regular_input, temporary_folder
from raylite.router.features.files.transfer.moving import (
    ImportedFile,
    Step,
    Watch,
    Way,
    closing,
    in_parallel,
    on_thread,
    restarting,
)
from raylite.router.query.router import Router


class Importer:
    """Runs one import. `stop` holds its deadline and cancellation, and `watch` receives progress reports."""

    def __init__(self, router: Router, database_id: str, stop: Stop, watch: Watch) -> None:
        self._router, self._database_id, self._stop, self._watch = router, database_id, stop, watch

    async def run(self, path: Path, name: str | None = None) -> ImportedFile:
        """Import a SQL or SQLite file. Error messages call it `name`, which defaults to its path.

        Raises the error of the first statement that fails, or `OutcomeUnknown`.
        """
        size, found = await self._import(path, name or pipes.display_name(path), keeps_results=False)
        return ImportedFile(
            str(path), size, found.statements, found.bookmark, found.served_by,
            found.changes, found.rows_read, found.last_row_id, found.size_after, found.region,
        )  # fmt: skip

    async def execute(self, path: Path) -> Imported:
        """Import a file as `run` does, and keep the results of its statements."""
        _, found = await self._import(path, pipes.display_name(path), keeps_results=True)
        return found

    async def _import(self, path: Path, name: str, *, keeps_results: bool) -> tuple[int, Imported]:
        """Return the size of the decompressed input, and the primary's response."""
        stop = self._stop
        with temporary_folder() as folder:
            path = await on_thread(partial(regular_input, path, folder, stop, self._watch), stop)
            path, kind, size = await on_thread(partial(prepare, path, name, folder, stop.check), stop)
            if kind is Kind.SQLITE:
                await on_thread(partial(_copy_database, path, name, folder / "database", stop), stop)
                path = folder / "database"
            return size, await self.send(path, kind, name, keeps_results=keeps_results)

    async def send(
        self, path: Path, kind: Kind, name: str = UNNAMED, *, keeps_results: bool = False
    ) -> Imported:
        """Upload a regular file unchanged, and have the primary apply it."""
        size, digest = await on_thread(partial(self._measure, path), self._stop)
        name = name.encode(errors="replace").decode()

        async def attempt() -> Imported:
            way = Way(self._router, await self._router.primary(), self._stop)
            opened = await way.ask(OpenImport(self._database_id, kind, size), Opened)
            async with closing(way, opened.transfer):
                await self._send(way, opened, path)
                request = RunImport(opened.transfer, digest, self._stop.seconds_left, name, keeps_results)
                return await self._apply(way, request, size)

        return await restarting(self._router, self._database_id, self._stop, attempt)

    async def _send(self, way: Way, opened: Opened, path: Path) -> None:
        done = 0

        async def write(offset: int) -> None:
            nonlocal done
            data = await on_thread(partial(_read, path, offset), self._stop)
            try:
                await way.send(WriteImport(opened.transfer, offset, data))
            except NoReply as error:
                raise Unreachable(f"cannot upload the import file to {way.actor}", error.reason) from error
            done += len(data)
            self._watch(Step("sending", done, opened.size))

        await in_parallel(write(offset) for offset in range(0, opened.size, limits.TRANSFER_PART_BYTES))

    async def _apply(self, way: Way, request: RunImport, size: int) -> Imported:
        """Have the primary apply the uploaded file. From here on, a lost response means an unknown outcome."""
        running = asyncio.ensure_future(way.send(request, request.seconds + limits.ANSWER_GRACE_SECONDS))
        try:
            while not running.done():
                await self._look(way, request, size, running)
            reply = running.result()
        except NoReply as error:
            raise OutcomeUnknown(
                self._router.name, f"the import got no response ({error.summary})"
            ) from error
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        if not isinstance(reply, Imported):
            reason = f"{way.actor} sent an unexpected response to the import ({type(reply).__name__})"
            raise OutcomeUnknown(self._router.name, reason)
        return reply

    async def _look(
        self, way: Way, request: RunImport, size: int, running: asyncio.Future[TransferReply | None]
    ) -> None:
        """Report the import's progress once, if the primary tells it. Return early if the import ends."""
        asked = asyncio.ensure_future(way.ask(WatchImport(request.transfer), Watched))
        try:
            await asyncio.wait((asked, running), return_when=asyncio.FIRST_COMPLETED)
            if asked.done() and asked.exception() is None:
                self._watch(Step("applying", asked.result().done, size))
            elif asked.done():
                await asyncio.wait((running,), timeout=limits.TRANSFER_HOLD_SECONDS)
        finally:
            asked.cancel()
            await asyncio.gather(asked, return_exceptions=True)

    def _measure(self, path: Path) -> tuple[int, str]:
        """Return the file's size and digest."""
        with translated(path):
            return path.stat().st_size, digest_of(path, self._stop.check)


def _read(path: Path, offset: int) -> bytes:
    with translated(path), path.open("rb", buffering=0) as file:
        return os.pread(file.fileno(), limits.TRANSFER_PART_BYTES, offset)


def _copy_database(path: Path, name: str, target: Path, stop: Stop) -> None:
    from raylite.router.features.files.transfer import sqlite_files  # noqa: PLC0415 - it imports SQLite

    sqlite_files.copy_database(path, name, target, stop)
