"""Compares a file that a primary has taken from a replica with cold storage, as of that moment.

Nothing else checks a replica's file. The first write to a damaged page copies the damage into the log, and no later
comparison can then find it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

import msgspec

from raylite.actors.cold import pools
from raylite.actors.primary.archiving import ArchiveManager
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, Error
from raylite.runtime.platform.retry import retry

_DELAY_SECONDS: Final = 2.0
"""Time that the other databases of a failover have to open first."""
_RETRY_BACKOFF: Final = Backoff(
    limits.COLD_STORAGE_FIRST_RETRY_SECONDS, limits.COLD_STORAGE_MAX_RETRY_SECONDS
)


class _Record(msgspec.Struct, frozen=True):
    bookmark: str
    digest: str
    differs: bool = False


class AdoptionCheck:
    """Keeps the digest of the adopted state in the file `path` until it is compared, and a mismatch until it is read.

    Args:
        discard_file: Has the primary rebuild its file, which repairs the pages that no write has touched.
    """

    def __init__(self, archive: ArchiveManager, path: Path, discard_file: Callable[[Corrupt], None]) -> None:
        self._archive = archive
        self._path = path
        self._discard_file = discard_file
        self._record: _Record | None = None
        self.holds_snapshot = False
        with contextlib.suppress(OSError, ValueError, RecursionError, Error):
            record = msgspec.json.decode(path.read_bytes(), type=_Record)
            Bookmark.parse(record.bookmark)
            self._record = record

    @property
    def is_over(self) -> bool:
        """Whether nothing is left to compare or to report."""
        return not self.holds_snapshot and self._record is None

    @property
    def problem_message(self) -> str:
        """The mismatch that was found, or ""."""
        if self._record is None or not self._record.differs:
            return ""
        return (
            f"the primary took over a damaged file from a replica at bookmark {self._record.bookmark}. The file was "
            "rebuilt, but writes after that bookmark may have kept damaged values. Compare the database with a fork "
            "of that bookmark. The next verification clears this report"
        )

    def acknowledge(self) -> tuple[str, ...]:
        """Return the mismatch, if any, and stop reporting it."""
        if not (message := self.problem_message):
            return ()
        self._store(None)
        return (message,)

    async def run(self, snapshot: Snapshot | None, position: Bookmark) -> None:
        """Check the state that was adopted at `position`. Without a snapshot, finish an earlier primary's check."""
        if snapshot is not None:
            self.holds_snapshot = True
            # Without room for a copy, the periodic restore check remains.
            with contextlib.closing(snapshot), contextlib.suppress(Error, OSError):
                await asyncio.sleep(_DELAY_SECONDS)
                if not self.problem_message:
                    self._store(_Record(str(position), await self._archive.digest_snapshot(snapshot)))
            self.holds_snapshot = False
        if (record := self._record) is not None and not record.differs:
            # The status already reports a failing disk or store.
            digest = await retry(
                partial(self._digest_archived_state, record), {Error: inf, OSError: inf}, _RETRY_BACKOFF
            )
            differs = digest not in ("", record.digest)
            self._store(msgspec.structs.replace(record, differs=True) if differs else None)
            if differs:
                reason = "it came from a replica, and differs from cold storage"
                self._discard_file(
                    Corrupt("the primary's database file", f"at bookmark {record.bookmark}", reason)
                )

    async def _digest_archived_state(self, record: _Record) -> str:
        async with pools.acquire_restore_check_slot():
            return await self._archive.digest_archived_state(Bookmark.parse(record.bookmark))

    def _store(self, record: _Record | None) -> None:
        self._record = record
        with contextlib.suppress(OSError):
            if record is None:
                self._path.unlink(missing_ok=True)
            else:
                self._path.write_bytes(msgspec.json.encode(record))
