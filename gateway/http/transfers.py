"""The files and background jobs of HTTP imports and exports, which live longer than one request.

A client refers to a transfer by a key that cannot be guessed. A transfer uses a slot and disk space of its client's
budget, which can evict it. Otherwise it expires when it has not been used for some time.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import shutil
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, Generic, Protocol, TypeVar

from starlette.requests import Request

from raylite.files.transfers import ProgressCallback, Step
from raylite.gateway.http.access import Access
from raylite.gateway.http.budget import ticket_of
from raylite.gateway.http.error_text import error_text
from raylite.gateway.http.reading import RejectedRequest
from raylite.policies.shares import Hold
from raylite.protocol import limits
from raylite.protocol.errors import Error, OutcomeUnknown
from raylite.runtime.platform import threads
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

JobResultT = TypeVar("JobResultT")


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
        self._removals: set[asyncio.Task[None]] = set()

    async def allocate_file_path(self, database_id: str) -> Path:
        """Return an unused path in this directory for a new import or export file.

        The name has the database's id, by which the node's followers find the file when the database is erased.

        Raises `StorageFull` if the disk is full.
        """
        async with self._folder_lock:
            return await threads.run_in_thread(self._allocate_path, database_id)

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
        self._removals.add(removing)
        removing.add_done_callback(self._removals.discard)

    async def close(self) -> None:
        """Cancel all jobs, and remove the directory."""
        tasks = list(self._job_tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.gather(*self._removals, return_exceptions=True)
        async with self._folder_lock:  # `allocate_file_path` may be creating the folder.
            if self._is_folder_created:
                self._is_folder_created = False
                await threads.run_in_thread(lambda: shutil.rmtree(self._folder, ignore_errors=True))

    def _allocate_path(self, database_id: str) -> Path:
        with translate_temp_file_os_errors(self._folder):
            if not self._is_folder_created:
                self._folder.mkdir(mode=0o700, parents=True)
                self._is_folder_created = True
        return self._folder / f"{database_id}-{secrets.token_hex(8)}"


def _unlink_ignoring_errors(path: Path) -> None:
    with contextlib.suppress(OSError):  # `close` removes a leftover file with the folder
        path.unlink()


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
        step = self._unreported_progress
        self._unreported_progress = None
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
        """Whether the transfer is in use, and so must neither expire nor be evicted."""

    @property
    def is_spare(self) -> bool:
        """Whether the transfer has done its job, so that it can be evicted even if its client is within its share."""

    @property
    def idle_ttl_seconds(self) -> float:
        """How long the transfer is kept after its last use."""

    def discard(self) -> None:
        """Release the import's or export's resources, such as its file, when the gateway stops tracking it."""


ImportOrExportT = TypeVar("ImportOrExportT", bound=TrackedImportOrExport)


@dataclass
class _StoredTransfer(Generic[ImportOrExportT]):
    transfer: ImportOrExportT
    access: Access
    holds: ExitStack
    expiry: asyncio.TimerHandle | None = None


class ExpiringTransferStore(Generic[ImportOrExportT]):
    """Holds a gateway's imports or exports under random keys, and discards those that stay unused.

    An instance belongs to one event loop.

    Args:
        kind: "import" or "export", for error messages.
        missing_advice: What the error for an unknown key tells the client to do.
    """

    def __init__(self, kind: str, missing_advice: str) -> None:
        self._label = kind
        self._not_found_advice = missing_advice
        self._stored: dict[str, _StoredTransfer[ImportOrExportT]] = {}

    def add(self, access: Access, make: Callable[[Hold], ImportOrExportT]) -> str:
        """Store the transfer that `make` creates for a request, and return its random key.

        `make` gets the hold that must count the transfer's file. Raises `Overloaded`, without calling `make`, if the
        client has used up its share of the slots or of the disk.
        """
        client = access.ticket.client
        key = secrets.token_hex(RANDOM_TRANSFER_ID_BYTES)
        with ExitStack() as holds:
            slot = holds.enter_context(client.budget.transfers.take(client.name))
            disk = holds.enter_context(client.budget.disk.take(client.name))
            slot.evict = disk.evict = partial(self._evict, key)
            self._stored[key] = _StoredTransfer(make(disk), access, holds.pop_all())
        self.restart_expiry_timer(key)
        return key

    def get(self, key: str) -> ImportOrExportT:
        """Return a transfer and restart its expiry timer. Raises `RejectedRequest` for an unknown key."""
        if key not in self._stored:
            raise RejectedRequest(
                404,
                f"unknown {self._label}: it has expired or was evicted, it was started "
                "on another gateway, or this gateway has "
                f"restarted. {self._not_found_advice}",
            )
        self.restart_expiry_timer(key)
        return self._stored[key].transfer

    async def get_for_signed_url(self, key: str, request: Request) -> tuple[ImportOrExportT, Access]:
        """Return a transfer, and the access that started it. The request has no token, so it acts for that client.

        Raises:
            RejectedRequest: The key is unknown.
            Unauthorized: The client has lost that access.
            Overloaded: The client has too many requests in flight.
        """
        self.get(key)
        access = self._stored[key].access
        await access.check_again()
        ticket_of(request.scope).pass_to(access.ticket.client)
        return self.get(key), access

    def find_first_matching_key(self, predicate: Callable[[ImportOrExportT], bool]) -> str | None:
        """Return the key of the first transfer that matches a predicate, or None."""
        return next((key for key, one in self._stored.items() if predicate(one.transfer)), None)

    def restart_expiry_timer(self, key: str) -> None:
        """Restart a transfer's expiry timer, unless the transfer has already been dropped."""
        if (stored := self._stored.get(key)) is None:
            return
        if stored.expiry is not None:
            stored.expiry.cancel()
        loop = asyncio.get_running_loop()
        stored.expiry = loop.call_later(stored.transfer.idle_ttl_seconds, self._expire_unless_busy, key)

    def clear(self) -> None:
        """Discard all stored imports or exports."""
        for key in [*self._stored]:
            self._discard(key)

    def _evict(self, key: str, force: bool) -> bool:
        transfer = self._stored[key].transfer
        if is_evicted := transfer.is_spare or (force and not transfer.is_busy):
            self._discard(key)
        return is_evicted

    def _expire_unless_busy(self, key: str) -> None:
        if not self._evict(key, force=True):
            self.restart_expiry_timer(key)

    def _discard(self, key: str) -> None:
        stored = self._stored.pop(key)
        if stored.expiry is not None:
            stored.expiry.cancel()
        stored.holds.close()
        stored.transfer.discard()
