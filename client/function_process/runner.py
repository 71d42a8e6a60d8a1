"""Loads and runs the functions of `Database.call`, one at a time, in a child process of the primary."""

from __future__ import annotations

import asyncio
import inspect
import pickle
import threading
import traceback
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec

from raylite.actors.features.calls.protocol import (
    SHORT_CALL_THRESHOLD_SECONDS,
    FunctionFinishedMessage,
    FunctionQueryRequest,
    MessageToProcess,
    PrintedOutputMessage,
    RunFunctionRequest,
)
from raylite.client.features.calls.captures import (
    MAX_CACHED_FUNCTIONS,
    CapturedObjects,
    are_same_captured_objects,
    collect_captured_objects,
)
from raylite.client.features.calls.pickling import pickle_result_or_exception
from raylite.client.features.calls.query_executor import FunctionQueryExecutor, run_without_event_loop
from raylite.client.sessions import AsyncTransaction
from raylite.client.sync.transaction import Transaction
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.query import Answer, Failure, Mode, Statement
from raylite.runtime.platform.child import MessageChannel
from raylite.runtime.platform.machine import boottime

_MAX_EXCEPTION_MESSAGE_CHARACTERS: Final = 1000
_MAX_TRACEBACK_CHARACTERS: Final = 8000
_MAX_PICKLED_EXCEPTION_BYTES: Final = 1 << 20
_MAX_CACHED_FUNCTION_PICKLE_BYTES: Final = 256 << 10
_MISSING_MODULE_ADVICE: Final = (
    "Install the module on every node: raylite's actors do not have your job's `runtime_env`. Code from your own "
    "modules travels with the function, unless the function imports it in its body or it cannot be pickled."
)


class FunctionTransaction(Transaction):
    """The transaction that is passed as `tx` to a function that `Database.call` runs.

    Its commit or rollback takes effect when the function ends.
    """

    def __del__(self) -> None:
        """Do nothing, because the primary ends the transaction."""

    def commit(self, *, timeout: float | None = None) -> None:
        """Mark the transaction to commit when the function ends, even if the function raises an exception later."""
        run_without_event_loop(self._inner.commit(timeout=timeout))

    def rollback(self) -> None:
        """Mark the transaction to roll back when the function ends, even if the function returns normally."""
        self._inner._leave()


class _UnpickledFunction(NamedTuple):
    function: Callable[..., Any]
    is_async: bool
    captured_objects: CapturedObjects | None


class _FunctionPickleError(Exception):
    """A function passed to `Database.call` cannot be unpickled, or its result cannot be pickled.

    The exception's `args` are the reason and advice for the user.
    """


class FunctionRunner:
    """Runs the functions of `Database.call` in a child process, as the primary sends them over a channel.

    A function's threads may share its transaction.
    """

    def __init__(self, channel: MessageChannel[MessageToProcess], config: Config) -> None:
        self._channel = channel
        self._config = config
        self._channel_lock = threading.RLock()
        self._cache: dict[bytes, _UnpickledFunction] = {}
        self._print_bytes_left = -1
        self._next_call: RunFunctionRequest | None = None

    def serve_calls_from_primary(self, run: Callable[[RunFunctionRequest], FunctionFinishedMessage]) -> None:
        """Receive invocations from the primary and send back their results, until the channel fails.

        The callback `run`, a wrapper of `FunctionRunner.run`, executes each invocation.
        """
        while isinstance(invoke := self._next_call or self._channel.receive(), RunFunctionRequest):
            self._next_call = None
            began = boottime()
            finished = run(invoke)
            is_usual = not (
                finished.failure
                or finished.must_end_process
                or len(finished.pickled_result) > limits.OUTCOME_BYTES
            )
            if self._next_call is not None and is_usual and boottime() < began + SHORT_CALL_THRESHOLD_SECONDS:
                finished = msgspec.structs.replace(finished, starts_next_call=True)
            else:
                self._next_call = None  # the primary may end the group
            self._channel.send(finished)
            del invoke, finished  # they may be large, and the next call far off

    def run(self, invoke: RunFunctionRequest) -> FunctionFinishedMessage:
        """Run one function invocation, and return the `FunctionFinishedMessage` with its result or exception."""
        executor = FunctionQueryExecutor(
            invoke.database_name,
            invoke.database_id,
            invoke.last_rowid_and_changes,
            self._config,
            self._query_primary,
        )
        self._print_bytes_left = limits.CALL_OUTPUT_BYTES
        try:
            try:
                pickled = self._call_function(invoke, executor)
            finally:
                with self._channel_lock:  # waits for a query of another thread
                    executor.has_ended = True
                    self._print_bytes_left = -1
        except _FunctionPickleError as failed:
            reason, advice = failed.args
            failure = reason, _format_traceback(failed.__cause__), advice
            return FunctionFinishedMessage(
                b"",
                executor.requested_commit_or_rollback is Mode.COMMIT,
                executor.last_rowid_and_changes,
                failure,
            )
        except MemoryError:
            return FunctionFinishedMessage(
                b"",
                False,
                executor.last_rowid_and_changes,
                ("ran out of memory", "", ""),
                is_out_of_memory=True,
            )
        except BaseException as error:  # noqa: BLE001 - it belongs to the caller
            failure = (
                f"raised {_describe_exception(error)}",
                _format_traceback(error),
                _advice_for_error(error),
            )
            return FunctionFinishedMessage(
                _pickle_exception(error),
                executor.requested_commit_or_rollback is Mode.COMMIT,
                executor.last_rowid_and_changes,
                failure,
            )
        return FunctionFinishedMessage(
            pickled,
            executor.requested_commit_or_rollback is not Mode.ROLLBACK,
            executor.last_rowid_and_changes,
        )

    def forward_printed_output(self, data: bytes, *, is_stderr: bool) -> None:
        """Send the function's printed output to the primary, which reports it as truncated if it exceeds the limit."""
        with self._channel_lock:
            if self._print_bytes_left >= 0:
                self._channel.send(PrintedOutputMessage(data[: self._print_bytes_left + 1], is_stderr))
                self._print_bytes_left -= len(data)

    def _query_primary(
        self, executor: FunctionQueryExecutor, mode: Mode, statements: tuple[Statement, ...], seconds: float
    ) -> Answer | Failure:
        step = FunctionQueryRequest(mode, statements, seconds, executor.last_rowid_and_changes)
        with self._channel_lock:
            executor.check_transaction_open()
            self._channel.send(step)
            while isinstance(response := self._channel.receive(), RunFunctionRequest):
                self._next_call = response
            if isinstance(response, Failure):  # the transaction may be lost
                self._next_call = None
        return response

    def _call_function(self, invoke: RunFunctionRequest, executor: FunctionQueryExecutor) -> bytes:
        try:
            loaded = self._load_function(invoke)
            arguments = pickle.loads(invoke.pickled_arguments)
        except MemoryError:
            raise
        except Exception as error:
            raise _FunctionPickleError(
                f"cannot be loaded on the primary's node: {_describe_exception(error)}",
                _advice_for_error(error),
            ) from error
        inner = AsyncTransaction(executor)
        if loaded.is_async:
            result = asyncio.run(loaded.function(inner, *arguments))
        else:
            result = loaded.function(FunctionTransaction(inner, self._config.max_query_seconds), *arguments)
        try:
            return pickle_result_or_exception(result)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - a class can raise anything while it is pickled
            advice = "Return plain data, such as a list of rows."
            if inspect.iscoroutine(result):
                result.close()
                advice = "Pass the `async def` function itself to `call`, with its arguments."
            raise _FunctionPickleError(
                f"returned a result that cannot be pickled: {_describe_exception(error)}", advice
            ) from None

    def _load_function(self, invoke: RunFunctionRequest) -> _UnpickledFunction:
        """Unpickle the user's function, or return a cached copy.

        The cached copy is not used if an earlier call changed the objects that the function captures.
        """
        loaded = self._cache.get(invoke.function_digest)
        if loaded is not None and are_same_captured_objects(
            loaded.captured_objects, collect_captured_objects(loaded.function)
        ):
            return loaded
        function = pickle.loads(invoke.pickled_function)
        is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
            type(function).__call__
        )
        loaded = _UnpickledFunction(function, is_async, collect_captured_objects(function))
        if len(self._cache) >= MAX_CACHED_FUNCTIONS:
            self._cache.clear()
        if (
            loaded.captured_objects is not None
            and len(invoke.pickled_function) <= _MAX_CACHED_FUNCTION_PICKLE_BYTES
        ):
            self._cache[invoke.function_digest] = loaded
        return loaded


def _pickle_exception(error: BaseException) -> bytes:
    """Pickle an exception for the caller to raise again, or return `b""` if that is not possible.

    Exceptions such as `SystemExit` are not sent, because they would end the caller's program.
    """
    try:
        pickled = pickle_result_or_exception(error) if isinstance(error, Exception) else b""
    except Exception:  # noqa: BLE001 - the caller gets a `FunctionError` with the traceback
        return b""
    return pickled if len(pickled) <= _MAX_PICKLED_EXCEPTION_BYTES else b""


def _describe_exception(error: BaseException) -> str:
    try:
        message = str(getattr(error, "summary", error))
    except Exception:  # noqa: BLE001 - a broken `__str__`
        message = ""
    return _escape_surrogates(
        f"{type(error).__name__}: {message[:_MAX_EXCEPTION_MESSAGE_CHARACTERS]}".removesuffix(": ")
    )


def _advice_for_error(error: BaseException) -> str:
    return _MISSING_MODULE_ADVICE if isinstance(error, ImportError) else ""


def _format_traceback(error: BaseException | None) -> str:
    if error is None:
        return ""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals is globals():
        frames = frames.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames)).rstrip()
    if len(text) > _MAX_TRACEBACK_CHARACTERS:
        text = f"{text[: _MAX_TRACEBACK_CHARACTERS // 2]}\n...\n{text[-_MAX_TRACEBACK_CHARACTERS // 2 :]}"
    return _escape_surrogates(text)


def _escape_surrogates(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
