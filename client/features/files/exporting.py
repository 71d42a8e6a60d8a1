"""Exports one state of a database to an SQL dump or a SQLite file. The file appears only when it is complete.

A primary or replica copies a snapshot to its own disk. The client downloads that file in parts, next to the
destination, and converts it to SQL itself. So no snapshot stays open for a slow client, and memory use is bounded.
"""

from __future__ import annotations

from functools import partial
from itertools import chain
from os import PathLike, fspath
from pathlib import Path
from typing import Final

from raylite.client.execution.executors import PrimaryExecutor
from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.features.files.loading import export_table, reach_exported_state
from raylite.client.features.files.requests import (
    TransferRequestSender,
    close_transfer_on_exit,
    run_transfer_with_restarts,
    run_with_bounded_concurrency,
)
from raylite.files.dumps.formats import DumpSelection, choose_database_export_format, has_gzip_suffix
from raylite.files.local_files import ExportDestination, open_gzip_writer
from raylite.files.tables.formats import choose_export_format
from raylite.files.transfers import Exported, ProgressCallback, Step, run_on_thread
from raylite.protocol import limits
from raylite.protocol.errors import Error, ParameterError, Unavailable, Unreachable
from raylite.protocol.features.transfer import (
    ExportedFilePart,
    ReadExportPartRequest,
    StartExportRequest,
    TransferFormat,
    TransferOpenedReply,
)
from raylite.protocol.sql.splitting import EXPORT_END_MARK, EXPORT_START_MARK
from raylite.router.query.router import Router
from raylite.runtime.platform.stop import CancellationToken
from raylite.runtime.platform.transfer_files import compute_file_digest, translate_temp_file_os_errors

_BYTES_PER_PROGRESS_REPORT: Final = 1 << 20
_FILE_BUFFER_BYTES: Final = 1 << 20


async def export(
    executor: PrimaryExecutor,
    path: str | PathLike[str],
    kind: str | None,
    selection: DumpSelection,
    escape_formulas: bool,
    progress: ProgressCallback | None,
    seconds: float | None,
) -> Exported:
    """Export the current state, or the past state that `executor` reads. See `Database.export`."""
    target = Path(fspath(path))
    table_format = choose_export_format(
        target,
        kind,
        schema=selection.includes_schema,
        data=selection.includes_rows,
        escape_formulas=escape_formulas,
    )
    if table_format is not None:
        return await export_table(
            executor, target, selection.tables, table_format, escape_formulas, progress, seconds
        )
    form = choose_database_export_format(target, kind)
    if form is TransferFormat.SQLITE and selection != DumpSelection():
        raise ParameterError(
            "the `tables`, `schema` and `data` options apply only to SQL exports",
            "Omit these options, or export to a .sql file.",
        )
    stop = CancellationToken(
        resolve_timeout_seconds(seconds, executor.config.max_query_seconds, executor.config)
    )
    bookmark = await reach_exported_state(executor, stop)
    report = progress or (lambda step: None)
    exporter = Exporter(
        executor.router, executor.database_id, bookmark, stop, report, is_past=bool(executor.at)
    )
    return await exporter.run(target, form, selection)


class Exporter:
    """Exports one database to an SQL dump or a SQLite file.

    Args:
        router: The database's router.
        database_id: The database's id.
        bookmark: The oldest state that the export may have.
        stop: The export's deadline and cancellation.
        progress: Receives progress reports.
        is_past: Whether to export exactly the state at `bookmark`.
    """

    def __init__(
        self,
        router: Router,
        database_id: str,
        bookmark: str,
        stop: CancellationToken,
        progress: ProgressCallback,
        *,
        is_past: bool = False,
    ) -> None:
        self._at = bookmark if is_past else ""
        self._router = router
        self._database_id = database_id
        self._min_bookmark = bookmark
        self._stop = stop
        self._on_progress = progress

    async def run(self, path: Path, kind: TransferFormat, selection: DumpSelection) -> Exported:
        """Export to a file or a stream. Nothing is written there until the whole export is on this machine."""
        with ExportDestination(path, self._stop) as destination:
            ready = image = destination.new_temporary_path()
            actor, bookmark = await run_transfer_with_restarts(
                self._router, self._database_id, self._stop, partial(self._download_from_nearest_actor, image)
            )
            if kind is TransferFormat.SQL:
                ready = destination.new_temporary_path()
                await run_on_thread(partial(self._write_sql_dump, image, ready, selection), self._stop)
            else:
                await run_on_thread(partial(self._make_sqlite_file_portable, image), self._stop)
            if has_gzip_suffix(path):
                plain = ready
                ready = destination.new_temporary_path()
                await run_on_thread(partial(self._compress_file_with_gzip, plain, ready), self._stop)
            size = await run_on_thread(partial(destination.move_into_place, ready), self._stop)
        return Exported(str(path), size, bookmark, actor)

    async def _download_from_nearest_actor(self, image: Path) -> tuple[str, str]:
        """Download a snapshot into the file `image`, from the nearest primary or replica that can supply it.

        Return that actor's name and the snapshot's bookmark.
        """
        last: Error = Unreachable(
            f"database {self._router.name!r}", "no primary or replica is available for the export"
        )
        router = self._router
        for actor in (
            [await router.get_primary_actor_name()] if self._at else await router.get_actors_nearest_first()
        ):
            try:
                return actor, await self._download_and_verify_snapshot(
                    TransferRequestSender(self._router, actor, self._stop), image
                )
            except Unavailable as error:
                last = error
        raise last

    async def _download_and_verify_snapshot(self, peer: TransferRequestSender, image: Path) -> str:
        request = StartExportRequest(self._database_id, self._min_bookmark, self._stop.seconds_left, self._at)
        opened = await peer.send_read_only_request(request, TransferOpenedReply)
        async with close_transfer_on_exit(peer, opened.transfer_id):
            digest = await self._wait_for_server_snapshot_file(peer, opened)
            await self._download_snapshot_parts(peer, opened, image)
        await run_on_thread(
            partial(self._verify_download_digest, peer.target_actor_name, image, digest), self._stop
        )
        return opened.bookmark

    async def _wait_for_server_snapshot_file(
        self, peer: TransferRequestSender, opened: TransferOpenedReply
    ) -> str:
        """Wait until the server has copied the snapshot to its disk, and return the file's digest."""
        while True:
            part = await peer.send_read_only_request(
                ReadExportPartRequest(opened.transfer_id, opened.file_bytes), ExportedFilePart
            )
            self._on_progress(
                Step("copying on the server", part.snapshot_bytes_copied_so_far, opened.file_bytes)
            )
            if part.file_digest:
                return part.file_digest

    async def _download_snapshot_parts(
        self, peer: TransferRequestSender, opened: TransferOpenedReply, image: Path
    ) -> None:
        done = 0

        async def read(offset: int) -> None:
            nonlocal done
            part = await peer.send_read_only_request(
                ReadExportPartRequest(opened.transfer_id, offset), ExportedFilePart
            )
            if len(part.data) != min(limits.TRANSFER_PART_BYTES, opened.file_bytes - offset):
                reason = f"the export chunk at offset {offset} has the wrong size ({len(part.data)} bytes)"
                raise Unreachable(peer.target_actor_name, reason)
            await run_on_thread(partial(_write_at_offset, image, part.data, offset))
            done += len(part.data)
            self._on_progress(Step("fetching", done, opened.file_bytes))

        await run_on_thread(partial(_create_empty_file, image))
        await run_with_bounded_concurrency(
            read(offset) for offset in range(0, opened.file_bytes, limits.TRANSFER_PART_BYTES)
        )

    def _verify_download_digest(self, actor: str, image: Path, digest: str) -> None:
        with translate_temp_file_os_errors(image):
            found = compute_file_digest(image, self._stop.raise_if_cancelled_or_expired)
        if found != digest:
            raise Unreachable(actor, "the exported data failed its checksum after the download")

    def _write_sql_dump(self, image: Path, text: Path, selection: DumpSelection) -> None:
        from raylite.files.dumps.dump import dump_database  # noqa: PLC0415 - it imports SQLite

        done = reported = 0
        with translate_temp_file_os_errors(text), text.open("xb", buffering=_FILE_BUFFER_BYTES) as file:
            statements = dump_database(image, selection, lambda: self._stop.is_cancelled_or_expired)
            for statement in chain([EXPORT_START_MARK], statements, [EXPORT_END_MARK]):
                done += file.write(statement.encode() + b"\n")
                if done - reported >= _BYTES_PER_PROGRESS_REPORT:
                    reported = done
                    self._stop.raise_if_cancelled_or_expired()
                    self._on_progress(Step("writing SQL", done, 0))

    def _make_sqlite_file_portable(self, image: Path) -> None:
        from raylite.files.dumps import sqlite_files  # noqa: PLC0415 - it imports SQLite

        sqlite_files.prepare_exported_file(image, self._stop)

    def _compress_file_with_gzip(self, source: Path, target: Path) -> None:
        with (
            translate_temp_file_os_errors(target),
            source.open("rb") as plain,
            target.open("xb") as file,
            open_gzip_writer(file) as packed,
        ):
            size = source.stat().st_size
            while block := plain.read(_FILE_BUFFER_BYTES):
                self._stop.raise_if_cancelled_or_expired()
                packed.write(block)
                self._on_progress(Step("compressing", plain.tell(), size))


def _create_empty_file(path: Path) -> None:
    with translate_temp_file_os_errors(path):
        path.write_bytes(b"")


def _write_at_offset(path: Path, data: bytes, offset: int) -> None:
    with translate_temp_file_os_errors(path), path.open("r+b") as file:
        file.seek(offset)
        file.write(data)
