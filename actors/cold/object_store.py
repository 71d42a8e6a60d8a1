"""A `Store` on S3, Google Cloud Storage or Azure, through `obstore` and the provider's usual environment
variables.

Every call returns by its deadline, even if the underlying request hangs, as it can on a network file system.
"""

from __future__ import annotations

import errno
import functools
import hashlib
import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, TypeVar
from urllib.parse import unquote, urlsplit

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import S3Store, from_url

from raylite.actors.cold import aws_profile
from raylite.actors.cold.bucket_url import OPTIONS_BY_SCHEME, BucketUrl
from raylite.actors.cold.names import PROBES_FOLDER
from raylite.actors.cold.probe import no_conditional_writes_error
from raylite.actors.cold.store import PAGE_OBJECTS, ObjectInfo, Store
from raylite.policies.backoff import Backoff
from raylite.protocol.errors import Corrupt, Error, NotAllowed, ParameterError, StorageFull, Unreachable
from raylite.protocol.errors.unavailable import cold_storage_name
from raylite.protocol.limits import (
    COLD_TEMP_FILE_EXPIRY_SECONDS,
    OBJECT_PUT_CONFLICT_MAX_ATTEMPTS,
    OBJECT_PUT_CONFLICT_RETRY_SECONDS,
    OBJECT_STORE_TIMEOUT_SECONDS,
)
from raylite.runtime.platform.cold_requests import count_request
from raylite.runtime.platform.executor import DaemonThreadPoolExecutor
from raylite.runtime.platform.machine import describe_exception, token_hex

if TYPE_CHECKING:  # obstore defines these names only for type checkers
    from obstore import GetOptions
    from obstore.store import ClientConfig, RetryConfig
    from obstore.store import ObjectStore as Backend
import threading
from typing import Generic

from raylite.protocol.limits import MAX_HUNG_OBJECT_STORE_CALLS
from raylite.runtime.platform import machine

ResultT = TypeVar("ResultT")

_MAX_ERROR_MESSAGE_CHARACTERS: Final = 300
_MAX_REQUEST_RETRIES: Final = 3
_READ_TO_END_OFFSET: Final = 1 << 62
_OS_ERROR_PATTERN: Final = re.compile(r"\(os error (\d+)\)")
_XML_ERROR_RESPONSE_PATTERN: Final = re.compile(r"<Code>(\w+)</Code>\s*<Message>([^<\n]*)")
_NO_BUCKET_PATTERN: Final = re.compile(r"NoSuchBucket|ContainerNotFound|bucket does not exist")
_WRONG_REGION_PATTERN: Final = re.compile(r"redirect without LOCATION|AuthorizationHeaderMalformed")
_NOT_IMPLEMENTED_PATTERN: Final = re.compile(r"501 Not Implemented|<Code>NotImplemented<")
_LOCKED_PATTERN: Final = re.compile(r"ObjectLockedByBucketPolicy|blob is immutable")
_DENIED_PATTERN: Final = re.compile(
    r"Bulk delete request failed.*\(code: (401|403|409|412)\)|(bulk delete|list) request.*status code: 40[13]"
)
"""The denials that obstore reports as generic errors. On Azure, it sends every deletion as a batch."""
_HTTP_PRECONDITION_FAILED_TEXT: Final = "412 Precondition Failed"
_CONNECTION_RESET_TEXT: Final = "kind: Interrupted"
_PUT_CONFLICT_BACKOFF: Final = Backoff(OBJECT_PUT_CONFLICT_RETRY_SECONDS, OBJECT_STORE_TIMEOUT_SECONDS)
_DISK_FULL_ERRNOS: Final = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))
_ACCESS_DENIED_ERRNOS: Final = frozenset((errno.EACCES, errno.EPERM, errno.EROFS))
_REQUEST_EXECUTOR: Final = DaemonThreadPoolExecutor(1024, "cold-storage")
"""The thread pool that sends requests to cold storage.

It stays far below its maximum size, because its callers run in smaller pools.
"""
PROGRESS_BYTES: Final = 64 << 10
"""The amount of an object after which a read reports progress."""

progress_listener: Final[ContextVar[Callable[[], None] | None]] = ContextVar(
    "progress_listener", default=None
)
"""Called for each response and each part of an object that this thread receives. It raises to end a read."""


def join_parts(parts: Iterable[bytes], on_progress: Callable[[], None]) -> bytes:
    """Return an object's bytes, and call `on_progress` as each part arrives."""
    received = []
    try:
        for part in parts:
            on_progress()
            received.append(part)
    finally:
        del parts  # an error's traceback would keep the connection open
    return b"".join(received)


class StoreWithTimeouts(Store):
    """The base class of object stores that run each request on a thread, with a timeout of `seconds`."""

    def __init__(self, address: str, seconds: float) -> None:
        self._path_or_url = address
        self._timeout_seconds = seconds
        self._call_runner = TimeoutCallRunner(cold_storage_name(address))

    @property
    def path_or_url(self) -> str:
        return self._path_or_url

    def now(self) -> float:
        """Return the time on the store's clock, by writing a probe object and reading its modification time.

        The probe is then deleted.
        """
        name = f"{PROBES_FOLDER}/{token_hex(8)}"
        self.put(name, b"raylite")
        probes = self.list(PROBES_FOLDER)
        now = next((one.modified_at for one in probes if one.name == name), None)
        if now is None:
            raise Unreachable(
                cold_storage_name(self._path_or_url),
                f"object {name} was written but is missing from the listing",
            )
        with suppress(Error):  # a backup's bucket may deny deletion, or lock its newer objects
            for one in sorted(probes, key=lambda one: one.modified_at):
                if one.name == name or one.modified_at < now - COLD_TEMP_FILE_EXPIRY_SECONDS:
                    self.delete(one.name)
        return now

    def _call_with_timeout(self, call: Callable[[], ResultT], seconds: float | None = None) -> ResultT:
        try:
            result = self._call_runner.run(call, seconds or self._timeout_seconds)
        except (
            BaseError,
            OSError,
            ValueError,
            NotImplementedError,  # the provider lacks the operation
        ) as error:
            raise translate_error(self._path_or_url, error) from error
        if on_progress := progress_listener.get():
            on_progress()
        return result


class ObjectStore(StoreWithTimeouts):
    """A `Store` on an `obstore` backend.

    `seconds` is the deadline of one call, including the client's retries.
    """

    def __init__(self, address: str, backend: Backend, seconds: float = OBJECT_STORE_TIMEOUT_SECONDS) -> None:
        super().__init__(address, seconds)
        self._backend = backend

    def put(self, name: str, data: bytes) -> bool:
        """Create an object unless it exists, with a conditional request that returns once the object is durable.

        A new object is read back unless its ETag is the MD5 of `data`. A checksum in the request is not enough:
        obstore sends one only to S3, and SeaweedFS ignores it.
        """
        etag = self._call_with_timeout(lambda: self._create(name, data))
        if etag is None:
            return False
        if etag.strip('"') != hashlib.md5(data, usedforsecurity=False).hexdigest():
            self._verify_upload(name, data)
        return True

    def _create(self, name: str, data: bytes) -> str | None:
        """Create an object and return its ETag. Return None if the name is taken."""
        deadline = machine.boottime() + self._timeout_seconds
        for attempt in range(OBJECT_PUT_CONFLICT_MAX_ATTEMPTS):
            if attempt:
                machine.current_machine.sleep(
                    _PUT_CONFLICT_BACKOFF.delay_seconds(attempt - 1, machine.current_machine.random())
                )
                if machine.boottime() >= deadline:
                    break
            count_request("PUT")
            try:
                return (
                    obstore.put(self._backend, name, data, mode="create", use_multipart=False)["e_tag"] or ""
                )
            except AlreadyExistsError as error:
                # obstore raises this for 409 too, which on S3 only says that another request was in progress.
                if _HTTP_PRECONDITION_FAILED_TEXT in str(error) or self._exists(name):
                    return None
            except PermissionDeniedError:
                # A protected bucket can deny an overwrite before it evaluates the condition.
                with suppress(PermissionDeniedError):
                    if self._exists(name):
                        return None
                raise
            except BaseError as error:
                if _NOT_IMPLEMENTED_PATTERN.search(str(error)):
                    behaviour = f"rejects conditional writes ({_error_text(error, self._path_or_url)})"
                    raise no_conditional_writes_error(self, behaviour) from error
                # MinIO can reset the connection when it refuses a write, and obstore does not repeat such a PUT.
                if _CONNECTION_RESET_TEXT not in str(error):
                    raise
        reason = f"each attempt to store {name!r} conflicted with another request or lost its connection"
        raise Unreachable(cold_storage_name(self._path_or_url), reason)

    def _verify_upload(self, name: str, data: bytes) -> None:
        """Read a new object back. Delete a damaged one, which a repeated `put` would keep, and raise `Unreachable`.

        Raises `Corrupt` if the damaged object cannot be deleted.
        """
        if any(self.read(name) == data for _ in range(2)):  # the first download may itself be damaged
            return
        try:
            self.delete(name)
        except Error as error:
            raise Corrupt(
                f"cold storage {self._path_or_url}",
                name,
                f"the upload was damaged and could not be deleted: {error.summary}",
                "Delete the object. If a backup's bucket has locked it, back up to a new location.",
            ) from error
        raise Unreachable(cold_storage_name(self._path_or_url), f"the upload of {name!r} was damaged or lost")

    def ensure_object_durable(self, name: str) -> None:
        """Do nothing, because every object that a cloud provider lists is already durable.

        See `Store.ensure_object_durable`.
        """

    def _exists(self, name: str) -> bool:
        count_request("GET")
        try:
            obstore.head(self._backend, name)
        except FileNotFoundError:
            return False
        return True

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        on_progress = progress_listener.get()
        end = _READ_TO_END_OFFSET if size is None else first + size
        options: GetOptions = {} if size is None and not first else {"range": (first, end)}

        def read_range() -> bytes | None:
            count_request("GET")
            try:
                response = obstore.get(self._backend, name, options=options)
                if on_progress is None:  # each part would have to wait for the GIL
                    return bytes(response.bytes())
                return join_parts(response.stream(PROGRESS_BYTES), on_progress)
            except FileNotFoundError as error:
                if _NO_BUCKET_PATTERN.search(str(error)):
                    raise
                return None
            except BaseError:
                # Providers reject a range that starts at or after the object's end, which is just an empty
                # read.
                if obstore.head(self._backend, name)["size"] <= first:
                    return b""
                raise

        return b"" if size == 0 else self._call_with_timeout(read_range)

    def list(self, prefix: str, after: str = "", *, one_page: bool = False) -> list[ObjectInfo]:
        """List the objects under `prefix` whose names sort after `after`, in order of name.

        The whole listing is held in memory, about 300 bytes an object.
        """

        found: list[ObjectInfo] = []
        pages = iter(
            obstore.list(self._backend, prefix or None, offset=after or None, chunk_size=PAGE_OBJECTS)
        )
        while True:
            count_request("LIST")
            page = self._call_with_timeout(lambda: next(pages, ()))  # each page has its own deadline
            found += [
                ObjectInfo(one["path"], one["size"], one["last_modified"].timestamp())
                for one in page
                if one["path"] > after  # Azurite ignores the offset
            ]
            # Only the last page is shorter. A store that lists in no order must be read to the end.
            if len(page) < PAGE_OBJECTS or (
                one_page and len(found) >= PAGE_OBJECTS and found == sorted(found)
            ):
                break
        return sorted(found)

    def delete(self, name: str) -> None:

        def delete_if_present() -> None:
            count_request("DELETE")
            try:
                obstore.delete(self._backend, name)
            except FileNotFoundError as error:
                if _NO_BUCKET_PATTERN.search(str(error)):
                    raise

        self._call_with_timeout(delete_if_present)


def translate_error(address: str, error: Exception) -> Error:
    """Convert an error of `obstore` or of the operating system into the matching raylite error."""
    text = _error_text(error, address)
    found = _OS_ERROR_PATTERN.search(text)
    number = error.errno if isinstance(error, OSError) and error.errno else int(found[1]) if found else 0
    if _LOCKED_PATTERN.search(str(error)):
        return NotAllowed(
            f"changing a locked object in cold storage {address} ({text})",
            "Wait until the bucket's lock expires. Only a backup's bucket may have a lock.",
        )
    if (
        isinstance(error, PermissionDeniedError | UnauthenticatedError)
        or number in _ACCESS_DENIED_ERRNOS
        or _DENIED_PATTERN.search(str(error))
    ):
        return NotAllowed(
            f"access to cold storage {address} ({text})",
            "Check the credentials and permissions for cold storage.",
        )
    if number in _DISK_FULL_ERRNOS:
        return StorageFull(f"cold storage {address}", text)
    if _WRONG_REGION_PATTERN.search(text):
        return Unreachable(
            cold_storage_name(address),
            f"the bucket seems to be in another region ({text})",
            "Name the bucket's region in its URL, as in s3://bucket/path?region=eu-west-1.",
        )
    return Unreachable(cold_storage_name(address), f"a request failed: {text}")


@functools.lru_cache(maxsize=16)
def open_remote_store(address: str, seconds: float = OBJECT_STORE_TIMEOUT_SECONDS) -> ObjectStore:
    """Open the store at `s3://bucket/path`, `gs://bucket/path` or `az://container/path`, without sending a request.

    What the URL's options do not say comes from the environment, and for S3 also from the AWS profile. Raises
    `ParameterError` if the address or the environment is incomplete. A process shares one client and its
    connections for each address, because a new client takes 16 ms to read certificates.
    """
    url = BucketUrl.parse(address)
    given: dict[str, Any] = dict(url.options)
    if url.scheme == "s3":
        given = aws_profile.obstore_options_from_profile(given.pop("profile", None)) | given
        # With a checksum, S3 refuses a damaged upload. Object Lock requires one. A bulk delete reports a denial
        # inside a successful response, where it looks like an outage.
        given |= {"checksum_algorithm": "sha256", "disable_bulk_delete": True}
    allow_http = _allows_plain_http() or given.get("endpoint", "").startswith("http://")
    options: ClientConfig = {"timeout": timedelta(seconds=seconds), "allow_http": allow_http}
    retries: RetryConfig = {"max_retries": _MAX_REQUEST_RETRIES, "retry_timeout": timedelta(seconds=seconds)}
    try:
        backend = _open_backend(url, client_options=options, retry_config=retries, **given)
    except (BaseError, ValueError) as error:
        raise ParameterError(
            f"cold storage {address} cannot be opened: {_error_text(error, address)}",
            "Check the URL and the storage provider's environment variables.",
        ) from error
    return ObjectStore(address, backend, seconds + 1)


def _open_backend(url: BucketUrl, endpoint: str = "", account: str = "", **options: Any) -> Backend:
    if account:
        options["account_name"] = account
    if endpoint and url.scheme == "s3":
        # AWS_ENDPOINT_URL_S3 would override the option `endpoint`, and `from_url` rejects the stronger option.
        parts = urlsplit(url.base)
        options |= {"aws_endpoint_url_s3": endpoint, "prefix": unquote(parts.path).strip("/") or None}
        return S3Store(parts.netloc, **options)
    if endpoint:
        options["base_url" if url.scheme == "gs" else "endpoint"] = endpoint
    return from_url(url.base, **options)


STORE_OPENERS_BY_SCHEME: Final[dict[str, Callable[[str, float], Store]]] = dict.fromkeys(
    OPTIONS_BY_SCHEME, open_remote_store
)
"""The function that opens a store, for each URL scheme. The simulator adds a scheme of its own."""


def _error_text(error: Exception, address: str) -> str:
    if provider_error := _XML_ERROR_RESPONSE_PATTERN.search(str(error)):
        return f"{provider_error[1]}: {provider_error[2]}"
    return describe_exception(error, address).partition("\n")[0][:_MAX_ERROR_MESSAGE_CHARACTERS]


def _allows_plain_http() -> bool:
    """Return whether the environment allows or names an endpoint without TLS, as local S3 servers need."""
    names = (*aws_profile.ENDPOINT_ENV_VARS, "AZURE_STORAGE_ENDPOINT")
    flags = ("AWS_ALLOW_HTTP", "AZURE_ALLOW_HTTP")
    return any(os.environ.get(name, "").startswith("http://") for name in names) or any(
        os.environ.get(name, "").lower() in ("1", "true") for name in flags
    )


class TimeoutCallRunner:
    """Runs each call on a pooled thread, and abandons the thread if the call misses its deadline.

    While `max_hanging` abandoned calls are still running, new calls are rejected.
    """

    def __init__(self, what: str, max_hanging: int = MAX_HUNG_OBJECT_STORE_CALLS) -> None:
        self._store_name = what
        self._max_hanging = max_hanging
        self._lock = threading.Lock()
        self._hanging_count = 0

    def run(self, call: Callable[[], ResultT], seconds: float) -> ResultT:
        """Run `call` on a pooled thread, and return its result or raise its error.

        Raise `Unreachable` if it takes longer than `seconds`.
        """
        with self._lock:
            if self._hanging_count >= self._max_hanging:
                raise Unreachable(
                    self._store_name,
                    f"{self._hanging_count} earlier requests timed out and have still not returned",
                )
        running = BackgroundCall(call, self._on_call_ended, _REQUEST_EXECUTOR.submit)
        if not running.done_event.wait(seconds) and self._abandon_call(running):
            raise Unreachable(self._store_name, f"no response within {seconds:g} s")
        return running.result()

    def _abandon_call(self, running: BackgroundCall[ResultT]) -> bool:
        """Count a call that missed its deadline as hanging, and return True. Return False if it has finished."""
        with self._lock:
            if running.done_event.is_set():
                return False
            running.is_abandoned = True
            self._hanging_count += 1
            return True

    def _on_call_ended(self, running: BackgroundCall[ResultT]) -> None:
        with self._lock:
            running.done_event.set()
            if running.is_abandoned:
                self._hanging_count -= 1


def _mark_call_done(running: BackgroundCall[ResultT]) -> None:
    running.done_event.set()


def _start_daemon_thread(work: Callable[[], None]) -> None:
    # The thread is a daemon, so that a hanging store does not keep the process alive.
    machine.current_machine.start_thread(work, "cold-storage")


class BackgroundCall(Generic[ResultT]):
    """Runs a function in another thread, and holds its result or exception.

    The `start` argument supplies the thread. The `ended` callback runs after the function and must set
    `done_event`.
    """

    def __init__(
        self,
        call: Callable[[], ResultT],
        ended: Callable[[BackgroundCall[ResultT]], None] = _mark_call_done,
        start: Callable[[Callable[[], None]], object] = _start_daemon_thread,
    ) -> None:
        self.done_event = machine.current_machine.new_threading_event()
        self.is_abandoned = False
        self._function = call
        self._on_ended = ended
        self._result: list[ResultT] = []
        self._error: BaseException | None = None
        start(self._run)

    def wait(self) -> ResultT:
        """Wait for the call without a deadline, and return its result or raise its error."""
        self.done_event.wait()
        return self.result()

    def result(self) -> ResultT:
        """Return the call's result or raise its error. `done_event` must be set."""
        if self._error is not None:
            raise self._error
        return self._result[0]

    def _run(self) -> None:
        try:
            self._result.append(self._function())
        except BaseException as error:  # noqa: BLE001 - raised again in the thread that waits
            self._error = error
        finally:
            self._on_ended(self)
