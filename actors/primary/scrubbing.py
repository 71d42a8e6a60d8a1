"""Scrubs a primary's file: overwrites the deleted bytes in it with zeros (docs/internals/formats.md).

The changed pages become ordinary log entries, so the replicas and all later snapshots lose those bytes too.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import msgspec

from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.page_set import PageSet
from raylite.actors.storage.unused_bytes import ReadPage, zero_unused_bytes
from raylite.actors.storage.wal_format import (
    FRAME_HEADER_BYTES,
    FRAME_HEADER_STRUCT,
    PAGE_SIZE,
    WAL_HEADER_BYTES,
    WalHeader,
    frame_offset,
)
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.jobs import InternalWriteJob, InternalWriteJobRunner
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error, Overloaded
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

PAGES_PER_SCRUB_STEP: Final = 512
"""Number of pages that one write job scrubs. Clients' writes wait for one step at most."""
_STEP_TIMEOUT_SECONDS: Final = 600.0
"""Time that a step waits for the writer, which an import or a transaction can hold for long."""
_MAX_OVERLOADED_STEPS: Final = 100


class Scrub(msgspec.Struct, frozen=True):
    """A finished scrub. The state at `end` has no bytes that were deleted up to the log entry `start`.

    Attributes:
        was_alone: Whether no other log entry lies between the two. The state at `end` then has no deleted bytes at all.
    """

    start: Bookmark
    end: Bookmark
    was_alone: bool


async def scrub(jobs: InternalWriteJobRunner, database_id: str, folder: Path) -> Scrub:
    """Scrub the whole file in steps, and return once they are committed. Raises the errors of a write.

    `folder` is for temporary files, and need not exist.
    """
    progress: Scrub | None = None
    first, overloads = 1, 0
    while True:
        began = boottime()
        step = _ScrubStep(first, folder / "pages")
        try:
            result, _ = await jobs.run(database_id, step)
            if result.execution_result.error is not None:
                raise result.execution_result.error
        except Overloaded:  # a busy database would never finish if the scrub began again
            if (overloads := overloads + 1) > _MAX_OVERLOADED_STEPS:
                raise
            await asyncio.sleep(limits.COLD_STORAGE_FIRST_RETRY_SECONDS)
            continue
        assert step.start is not None, "the job has run"
        progress = Scrub(
            progress.start if progress else step.start,
            result.newest_seen_log_position,
            progress is None or (progress.was_alone and progress.end == step.start),
        )
        if step.is_last:
            return progress
        first += PAGES_PER_SCRUB_STEP
        await asyncio.sleep(min(boottime() - began, 1.0))  # leaves half of the time to clients


class _ScrubStep(InternalWriteJob):
    """Scrubs the pages from `first` on. It reads them while it holds the writer, because a write can reuse any page.

    Attributes:
        start: The newest log entry when the job began.
        is_last: Whether the job has reached the end of the file.
    """

    def __init__(self, first: int, path: Path) -> None:
        super().__init__(_STEP_TIMEOUT_SECONDS)
        self._first = first
        self._path = path
        self.start: Bookmark | None = None
        self.is_last = False

    def run(self, file: PrimaryDatabaseFile, seconds: float, refusal: Error | None) -> JobResult:
        # A scrub changes no row, and a read-only database has deleted rows too.
        if refusal is not None and refusal is not file.engine.query_tracer.read_only_error:
            return file.build_unexecuted_query_result(refusal)
        self.start = file.newest_entry_position
        with closing(file.snapshot()[0]) as snapshot:
            page_count = snapshot.size_bytes // PAGE_SIZE
            numbers = range(self._first, min(self._first + PAGES_PER_SCRUB_STEP, page_count + 1))
            self.is_last = numbers.stop > page_count
            with translate_temp_file_os_errors(file.database_path), _open_pages(file, snapshot) as read:
                changed = zero_unused_bytes(read, page_count, numbers)
            if changed:
                file.restore_pages(self._path, self._write_pages(changed, page_count), snapshot)
        nothing = ExecutionResult([], False)
        if self.is_last and not changed:  # the scrub's snapshot needs a log position that has none yet
            file.append_query_outcome_to_log(self.query, nothing)
        return file.build_job_result(nothing, self.start)

    def _write_pages(self, changed: dict[int, bytes], page_count: int) -> PageSet:
        """Write pages to their places in a sparse file, and return their numbers."""
        pages = PageSet(page_count)
        with translate_temp_file_os_errors(self._path):
            self._path.parent.mkdir(exist_ok=True)
            with self._path.open("wb") as target:
                for number, content in changed.items():
                    target.seek((number - 1) * PAGE_SIZE)
                    target.write(content)
                    pages.add(number, 1)
        return pages


@contextmanager
def _open_pages(file: PrimaryDatabaseFile, snapshot: Snapshot) -> Generator[ReadPage]:
    """Yield a reader of the pages of the newest commit, whose `snapshot` is open."""
    salts, frame_count = snapshot.wal_position
    with Path(f"{file.database_path}-wal").open("rb", buffering=0) as wal:
        header = wal.read(WAL_HEADER_BYTES)
        if not frame_count or len(header) < WAL_HEADER_BYTES or WalHeader.decode(header).salts != salts:
            frame_count = 0  # the WAL has restarted, so the database file has all pages
        offsets = {
            FRAME_HEADER_STRUCT.unpack(os.pread(wal.fileno(), FRAME_HEADER_BYTES, at))[0]: at
            for at in map(frame_offset, range(1, frame_count + 1))
        }

        def read(number: int) -> bytes:
            if number in offsets:
                return os.pread(wal.fileno(), PAGE_SIZE, offsets[number] + FRAME_HEADER_BYTES)
            return file.read_checkpointed_page(number).ljust(PAGE_SIZE, b"\0")

        yield read
