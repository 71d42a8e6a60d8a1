"""A primary's revocable access to its database's archive, and the workers that run blocking archive jobs."""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial
from typing import Final, Protocol, TypeVar

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.connections import STORE_OWNERSHIP_CHECK_TTL_SECONDS, connect_for_database
from raylite.actors.cold.store import ObjectInfo, Store
from raylite.protocol.errors import Error, Invalid, Overloaded, StorageFull, Unreachable
from raylite.protocol.jurisdictions import id_suffix_of
from raylite.protocol.system import Settings
from raylite.runtime.platform import machine

ResultT = TypeVar("ResultT")
_MAX_QUEUED_ARCHIVE_JOBS: Final = 4096
"""Limit on the cold storage jobs that wait in one `ArchiveJobRunner`. Only time travel queues more than a few."""


class StoreFencedError(Exception):
    """Raised by a `FencedStore` for a request after the service that uses the store has stopped.

    This is not a raylite `Error`, so that no code retries the request.
    """


class RequestSender(Protocol):
    """Runs a request to a store, and returns its result."""

    def __call__(self, request: Callable[[], ResultT], /) -> ResultT: ...


class FencedStore:
    """A `Store` that connects at its first request and sends none once `is_fenced` returns True.

    A stopped service does not wait for a thread that uses cold storage, because the store can hang. The fence ends that
    thread at its next request. As with a killed process, only a request that was already sent can still take effect.
    `send` runs each read and listing.
    """

    def __init__(
        self,
        address: str,
        connect: Callable[[], Store],
        is_fenced: Callable[[], bool],
        send: RequestSender = operator.call,
    ) -> None:
        self._send = send
        self._path_or_url = address
        self._connect = connect
        self._is_fenced = is_fenced
        self._store: Store | None = None

    @property
    def path_or_url(self) -> str:
        return self._store.path_or_url if self._store else self._path_or_url

    def put(self, name: str, data: bytes) -> bool:
        return self._get_connected_store().put(name, data)

    def ensure_object_durable(self, name: str) -> None:
        self._get_connected_store().ensure_object_durable(name)

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        return self._send(lambda: self._get_connected_store().read(name, first, size))

    def list(self, prefix: str, after: str = "", *, one_page: bool = False) -> list[ObjectInfo]:
        return self._send(lambda: self._get_connected_store().list(prefix, after, one_page=one_page))

    def delete(self, name: str) -> None:
        self._get_connected_store().delete(name)

    def now(self) -> float:
        return self._get_connected_store().now()

    def _get_connected_store(self) -> Store:
        if self._store is None and not self._is_fenced():
            self._store = self._connect()
        if self._store is None or self._is_fenced():
            raise StoreFencedError
        return self._store


class RevocableArchiveAccess:
    """A service's access to one database's archive in cold storage, which `fence` revokes when the service stops."""

    def __init__(self, settings: Settings, database_id: str) -> None:
        self.database_id = database_id
        self._settings = settings
        self.is_fenced = False

    def open_archive(self, marker_age_seconds: float = STORE_OWNERSHIP_CHECK_TTL_SECONDS) -> Archive:
        """Open the database's archive for use by one thread at a time.

        The archive's first request checks that the store belongs to this system.
        """
        address = "of the database's jurisdiction" if id_suffix_of(self.database_id) else self._settings.cold
        connected = partial(connect_for_database, self._settings, self.database_id, marker_age_seconds)
        return Archive(FencedStore(address, connected, lambda: self.is_fenced, self._send), self.database_id)

    def _send(self, request: Callable[[], ResultT]) -> ResultT:
        return request()

    def fence(self) -> None:
        """Revoke access to the archive: reject new jobs, and fail running jobs at their next request to the store."""
        self.is_fenced = True

    def check_not_fenced(self) -> None:
        """Raise `Unreachable` if access to the archive has been revoked, because the service has stopped."""
        if self.is_fenced:
            raise _primary_stopped_error()


class ArchiveJobRunner:
    """Runs one database's blocking cold storage jobs of one kind, such as uploads, on threads.

    Implements `UploadEnvironment`.
    """

    def __init__(self, access: RevocableArchiveAccess, executor: Executor) -> None:
        self._access = access
        self._executor = executor
        self._pending_count = 0

    def now(self) -> float:
        return machine.boottime()

    def random_fraction(self) -> float:
        return machine.current_machine.random()

    async def run_in_thread(self, job: Callable[[], ResultT]) -> ResultT:
        """Run the blocking cold storage job `job` in a thread, and return its result.

        Raises `Unreachable` if access to the archive is revoked before the job has sent all its requests.

        A store can hang, so a cancelled caller does not wait for the thread. The job must therefore not use the
        caller's file descriptors or connections. In the primary's directory it may use only a scratch folder
        with a random name.
        """

        def checked() -> ResultT:
            self._access.check_not_fenced()
            try:
                return job()
            except StoreFencedError:
                raise _primary_stopped_error() from None

        self._access.check_not_fenced()
        if self._pending_count >= _MAX_QUEUED_ARCHIVE_JOBS:
            raise Overloaded(
                f"{_MAX_QUEUED_ARCHIVE_JOBS:,} requests to cold storage are already waiting",
                _MAX_QUEUED_ARCHIVE_JOBS,
            )
        self._pending_count += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._executor, checked)
        finally:
            self._pending_count -= 1


def describe_error_for_status(error: Error) -> str:
    """Return an error's summary for `raylite status`, with advice appended only if an operator can act on it."""
    if isinstance(error, StorageFull):
        return f"{error.summary}. Free space on that disk"
    if isinstance(error, Invalid) and error.advice:
        return f"{error.summary}. {error.advice.removesuffix('.')}"
    return error.summary


def _primary_stopped_error() -> Unreachable:
    return Unreachable("cannot use cold storage", "the primary stopped before it could send the request")
