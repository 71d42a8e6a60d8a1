"""The files and background jobs of HTTP imports and exports, which live longer than one request.

Their size and number are limited. A client refers to a transfer by a key that cannot be guessed. A transfer
expires when it has not been used for some time, and a finished one can be evicted earlier if its slot is
needed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import shutil
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Final, Generic, Protocol, TypeVar

from raylite.actors.platform import threads
from raylite.actors.platform.transfer_files import translate_temp_file_os_errors
from raylite.policies import limits
from raylite.policies.errors import Error, OutcomeUnknown, Overloaded
from raylite.router.features.files.transfer.common import ProgressCallback, Step
from raylite.router.http.error_text import error_text
from raylite.router.http.reading import RejectedRequest

JobResultT = TypeVar("JobResultT")

_FILE_QUOTA_EXCEEDED_ADVICE: Final = (
    "Try again after an import has finished or an export has been downloaded."
)


class ImportExportDirectory:
    """A gateway's temporary directory for uploaded import files and finished export files.

    It is created on first use. It belongs to one process, and only the owning OS user can access it.
    """

    def __init__(self, folder: Path) -> None:
        """Delete anything that an earlier process left in the directory."""
        shutil.rmtree(folder, ignore_errors=True)
        self._folder = folder
        self._is_folder_created = False
        self._folder_lock = asyncio.Lock()
        self._job_tasks: set[asyncio.Task[object]] = set()
        self._file_removal_tasks: set[asyncio.Task[None]] = set()

    async def allocate_file_path(self) -> Path:
        """Return an unused path in this directory for a new import or export file.

        Raises `Overloaded` if the directory exceeds its quota, or `StorageFull` if the disk is full.
        """
        async with self._folder_lock:
            return await threads.run_in_thread(self._allocate_path_within_quota)

    def start_job(
        self, work: Callable[[ProgressCallback], Coroutine[object, object, JobResultT]]
    ) -> ImportExportJob[JobResultT]:
        """Start `work`, an import or export that uses this directory, in the background. `close` cancels it."""
        job = ImportExportJob(work)
        self._job_tasks.add(job.task)
        job.task.add_done_callback(self._job_tasks.discard)
        return job

    def remove(self, path: Path) -> None:
        """Remove a file in the background."""
        removing = asyncio.get_running_loop().create_task(asyncio.to_thread(_unlink_ignoring_errors, path))
        self._file_removal_tasks.add(removing)
        removing.add_done_callback(self._file_removal_tasks.discard)

    async def wait_for_file_removals(self) -> None:
        """Wait until all files that are being deleted in the background are gone."""
        await asyncio.gather(*self._file_removal_tasks, return_exceptions=True)

    async def close(self) -> None:
        """Cancel all jobs, and remove the directory."""
        tasks = list(self._job_tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.wait_for_file_removals()
        async with self._folder_lock:  # `allocate_file_path` may be creating the folder.
            if self._is_folder_created:
                self._is_folder_created = False
                await threads.run_in_thread(lambda: shutil.rmtree(self._folder, ignore_errors=True))

    def _allocate_path_within_quota(self) -> Path:
        with translate_temp_file_os_errors(self._folder):
            if not self._is_folder_created:
                self._folder.mkdir(mode=0o700, parents=True)
                self._is_folder_created = True
            used_bytes = sum(map(_file_size, self._folder.iterdir()))
        if used_bytes > limits.HTTP_SPOOL_BYTES:
            raise Overloaded(
                f"the gateway has used its quota of {limits.HTTP_SPOOL_BYTES:,} bytes for import and export files",
                limits.HTTP_SPOOL_BYTES,
                _FILE_QUOTA_EXCEEDED_ADVICE,
            )
        return self._folder / secrets.token_hex(8)


def _unlink_ignoring_errors(path: Path) -> None:
    with contextlib.suppress(OSError):  # `close` removes a leftover file with the folder
        path.unlink()


def _file_size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:  # removed since the folder was listed
        return 0


_LOGGER: Final = logging.getLogger(__name__)


class ImportExportJob(Generic[JobResultT]):
    """A running import or export. `work` receives a callback through which it reports its progress."""

    def __init__(self, work: Callable[[ProgressCallback], Coroutine[object, object, JobResultT]]) -> None:
        self._unreported_progress: Step | None = None
        self.task = asyncio.get_running_loop().create_task(work(self._record_progress))
        self.task.add_done_callback(_log_unexpected_job_error)

    async def wait_briefly_for_completion(self) -> None:
        """Wait until the job ends, but for at most a second."""
        await asyncio.wait((self.task,), timeout=limits.TRANSFER_LONG_POLL_SECONDS)

    @property
    def status(self) -> str:
        """The job's status in Cloudflare's API: `active`, `complete` or `error`."""
        if not self.task.done():
            return "active"
        return "complete" if self.error is None else "error"

    @property
    def error(self) -> Error | None:
        """The error with which the job failed, or None if it is running or has succeeded."""
        if not self.task.done():
            return None
        if self.task.cancelled():
            return OutcomeUnknown(
                "the import or export job", "the gateway stopped the job before it finished"
            )
        error = self.task.exception()
        if error is None or isinstance(error, Error):
            return error
        reason = f"internal error ({type(error).__name__}); the gateway's log has the traceback"
        return OutcomeUnknown("the import or export job", reason)

    @property
    def error_message(self) -> str | None:
        """The message that tells the client why the job failed, or None if it has not failed."""
        return None if self.error is None else error_text(self.error)

    def take_progress_messages(self) -> list[str]:
        """Return the latest progress message, if there is a new one since the last call."""
        step, self._unreported_progress = self._unreported_progress, None
        if step is None:
            return []
        return [f"{step.name}: {step.done:,}" + (f" of {step.total:,}" if step.total else "") + " bytes"]

    def _record_progress(self, step: Step) -> None:
        """Store the job's latest progress. Any thread may call this method."""
        self._unreported_progress = step


def _log_unexpected_job_error(task: asyncio.Task[JobResultT]) -> None:
    """Log the exception of a finished import or export task, unless it is an ordinary raylite `Error`.

    This also marks the exception as retrieved, so that asyncio does not warn if no client polls for it.
    """
    error = None if task.cancelled() else task.exception()
    if error is not None and not isinstance(error, Error):
        _LOGGER.error("internal error during an import or export", exc_info=error)


RANDOM_TRANSFER_ID_BYTES = 24


class TrackedImportOrExport(Protocol):
    """The interface of an HTTP import or export that the gateway keeps between requests, until it expires."""

    @property
    def is_busy(self) -> bool:
        """Whether the transfer is in use, and so must not expire."""
        ...

    @property
    def is_evictable(self) -> bool:
        """Whether this import or export may be discarded before it expires, to make room for a new one."""
        ...

    @property
    def idle_ttl_seconds(self) -> float:
        """How long the transfer is kept after its last use."""
        ...

    def discard(self) -> None:
        """Release the import's or export's resources, such as its file, when the gateway stops tracking it."""
        ...


ImportOrExportT = TypeVar("ImportOrExportT", bound=TrackedImportOrExport)


class ExpiringTransferStore(Generic[ImportOrExportT]):
    """Holds a gateway's imports or exports under random keys, and discards those that stay unused.

    An instance belongs to one event loop.

    Args:
        kind: "import" or "export", for error messages.
        missing_advice: What the error for an unknown key tells the client to do.
    """

    def __init__(self, kind: str, missing_advice: str) -> None:
        self._import_or_export_label, self._transfer_not_found_advice = kind, missing_advice
        self._transfers: OrderedDict[str, ImportOrExportT] = OrderedDict()
        self._expiry_timers: dict[str, asyncio.TimerHandle] = {}

    def add(self, make: Callable[[], ImportOrExportT]) -> str:
        """Create an import or export by calling `make`, and return the random key under which it is stored.

        Raises `Overloaded`, without calling `make`, if the store is full and no entry can be evicted.
        """
        if len(self._transfers) >= limits.HTTP_TRANSFERS and not self.evict_one():
            raise Overloaded(
                f"this gateway has reached its limit of {limits.HTTP_TRANSFERS} "
                f"unfinished {self._import_or_export_label}s",
                limits.HTTP_TRANSFERS,
            )
        key = secrets.token_hex(RANDOM_TRANSFER_ID_BYTES)
        self._transfers[key] = make()
        self.restart_expiry_timer(key)
        return key

    def get(self, key: str) -> ImportOrExportT:
        """Return a transfer and restart its expiry timer. Raises `RejectedRequest` for an unknown key."""
        if key not in self._transfers:
            raise RejectedRequest(
                404,
                f"unknown {self._import_or_export_label}: it has expired, it was started "
                "on another gateway, or this gateway has "
                f"restarted. {self._transfer_not_found_advice}",
            )
        self.restart_expiry_timer(key)
        return self._transfers[key]

    def find_first_matching_key(self, predicate: Callable[[ImportOrExportT], bool]) -> str | None:
        """Return the key of the first transfer that matches a predicate, or None."""
        return next((key for key, one in self._transfers.items() if predicate(one)), None)

    def restart_expiry_timer(self, key: str) -> None:
        """Restart a transfer's expiry timer, unless the transfer has already been dropped."""
        if key not in self._transfers:
            return
        if key in self._expiry_timers:
            self._expiry_timers.pop(key).cancel()
        self._transfers.move_to_end(key)
        loop = asyncio.get_running_loop()
        self._expiry_timers[key] = loop.call_later(
            self._transfers[key].idle_ttl_seconds, self._expire_unless_busy, key
        )

    def evict_one(self) -> bool:
        """Drop the least recently used evictable transfer. Return False if there is none."""
        key = self.find_first_matching_key(lambda one: one.is_evictable)
        if key is not None:
            self._discard_transfer(key)
        return key is not None

    def clear(self) -> None:
        """Discard all stored imports or exports, and cancel their expiry timers."""
        for timer in self._expiry_timers.values():
            timer.cancel()
        self._expiry_timers.clear()
        for transfer in self._transfers.values():
            transfer.discard()
        self._transfers.clear()

    def _expire_unless_busy(self, key: str) -> None:
        if self._transfers[key].is_busy:
            self.restart_expiry_timer(key)
            return
        self._discard_transfer(key)

    def _discard_transfer(self, key: str) -> None:
        self._expiry_timers.pop(key).cancel()
        self._transfers.pop(key).discard()
