"""Gives the forks of a template one scrubbed snapshot to share (docs/internals/formats.md).

A fork that inherits deleted rows must scrub them itself, and then stores its own copy of the database. A state that is
forked a second time is therefore scrubbed in the parent first. A single fork does not pay for that.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.snapshot import pages_per_template_chunk
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error
from raylite.runtime.platform import threads

MAX_FORK_WAIT_SECONDS: Final = 30.0
"""Time that a fork waits for its template's snapshot. It then starts without it, and the snapshot continues."""
_LAST_FORK_FILE_NAME: Final = "forked"
"""The file in the primary's directory with the sequence number of the last fork. A template hibernates in between."""


class TemplateSnapshots:
    """Notices that a database serves as a template, and has its forks wait for a scrubbed snapshot.

    Args:
        directory: The primary's directory.
        newest_position: Returns the newest committed entry.
        upload: Uploads the log up to an entry.
        read: Calls a blocking function with the archive.
    """

    def __init__(
        self,
        directory: Path,
        newest_position: Callable[[], Bookmark],
        upload: Callable[[Bookmark], Awaitable[None]],
        read: Callable[[Callable[[Archive], bool]], Awaitable[bool]],
    ) -> None:
        self._directory = directory
        self._newest_position = newest_position
        self._upload = upload
        self._read = read
        self._lock = asyncio.Lock()
        self._requests = asyncio.Queue[None](1)
        self._settled_position: Bookmark | None = None

    async def run(self, scrub_and_snapshot: Callable[[], Awaitable[None]]) -> None:
        """Take the snapshots that forks ask for, until cancelled."""
        while True:
            await self._requests.get()
            with contextlib.suppress(Error):  # a later fork asks again
                await scrub_and_snapshot()
            self._requests.task_done()

    async def prepare_fork(self) -> None:
        """Wait for a scrubbed snapshot of the current state, if that state has been forked before.

        A fork is correct without the snapshot, so this raises no `Error`.
        """
        with contextlib.suppress(TimeoutError, Error):
            async with asyncio.timeout(MAX_FORK_WAIT_SECONDS), self._lock:
                await self._requests.join()
                if await self._record_fork_and_check_need():
                    self._requests.put_nowait(None)
                    await self._requests.join()

    async def _record_fork_and_check_need(self) -> bool:
        position = self._newest_position()
        if position == self._settled_position:
            return False
        path = self._directory / _LAST_FORK_FILE_NAME
        previous = await threads.run_in_thread(_exchange_sequence, path, position.sequence)
        if previous is None:
            return False
        await self._upload(position)
        if await self._read(partial(_needs_snapshot, forked_sequence=previous)):
            return True
        if previous == position.sequence:  # nothing was written, so the snapshot exists
            self._settled_position = position
        return False


def _needs_snapshot(archive: Archive, forked_sequence: int) -> bool:
    """Return whether the newest state has the pages of an earlier fork, and no snapshot that forks can share."""
    if (state := archive.read_state()) is None or state.first_segment_after_gap:
        return False
    if written := archive.find_last_entry_with_pages(state.segment_chain):
        return written.position.sequence <= forked_sequence
    manifest = state.manifest
    most_pages = pages_per_template_chunk(manifest.snapshot_state.page_count)
    if manifest.has_scrubbed_pages and all(one.page_count <= most_pages for one in manifest.chunks):
        return False
    return manifest.snapshot_state.bookmark.sequence <= forked_sequence


def _exchange_sequence(path: Path, sequence: int) -> int | None:
    """Store a sequence number, and return the earlier one. A lost number costs one more fork that is a copy."""
    previous = None
    with contextlib.suppress(OSError, ValueError):
        previous = int(path.read_bytes())
    with contextlib.suppress(OSError):
        path.write_text(str(sequence))
    return previous
