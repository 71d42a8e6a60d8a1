"""The caller's side of `call`: turns a function into a request, and the response into a result or an exception."""

from __future__ import annotations

import hashlib
import inspect
import pickle
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from raylite.client.execution.conversion import type_name
from raylite.client.execution.executors import PrimaryExecutor, QueryExecutor
from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.execution.transactions import find_error_claiming_no_writes
from raylite.client.features.calls.captures import (
    MAX_CACHED_FUNCTIONS,
    CapturedObjects,
    are_same_captured_objects,
    collect_captured_objects,
)
from raylite.client.features.calls.pickling import TYPES_NOT_NEEDING_CLOUDPICKLE, pickle_function_or_arguments
from raylite.protocol import limits
from raylite.protocol.errors import FunctionError, LimitExceeded, NotAllowed, ParameterError, PartlyApplied
from raylite.protocol.features.calls import (
    PYTHON_VERSION,
    Call,
    FunctionCallFailure,
    FunctionCallOutput,
    placeholder_sql_for_function_call,
)
from raylite.protocol.query import Answer, Mode, Statement, error_from_failure
from raylite.router.query.ports import QueryReply
from raylite.router.query.write import RevocableWritePermit
from raylite.runtime.platform.signals import reraise_if_from_signal_handler

_MAX_CACHED_PICKLE_BYTES: Final = 256 << 10
_MAX_FUNCTION_NAME_CHARACTERS: Final = 200
_FUNCTION_DIGEST_BYTES: Final = 16


class _PickledFunction(NamedTuple):
    pickle_bytes: bytes
    digest: bytes
    captured_objects: CapturedObjects | None = None


_pickled_function_cache: Final[dict[int, _PickledFunction]] = {}
"""The latest pickle of each function, by the identity of its code object."""


class RemoteFunctionCall:
    """One `Database.call` request: a function and its arguments, pickled when this object is created.

    Raises:
        ParameterError: The function is not callable or is a generator, or something cannot be pickled.
        NotAllowed: The function or an argument includes a database handle.
        LimitExceeded: The pickles are too large.
    """

    def __init__(self, function: Callable[..., object], arguments: tuple[object, ...]) -> None:
        if not callable(function):
            raise ParameterError(
                f"`call` needs a function, not {type_name(function)}", "To run SQL, use `execute` or `batch`."
            )
        inner = function.func if isinstance(function, partial) else function
        self._name = str(getattr(inner, "__qualname__", type(inner).__qualname__))[
            :_MAX_FUNCTION_NAME_CHARACTERS
        ]
        try:
            self._pickled = self._pickle_function_cached(function, id(getattr(inner, "__code__", None)))
            self._pickled_arguments = self._pickle_arguments(arguments, with_own_code=True)
        except _UnpicklableError:
            # Such as a global lock, which is no obstacle if the node can import the module.
            try:
                self._pickled = self._pickle_function(function, with_own_code=False)
                self._pickled_arguments = self._pickle_arguments(arguments, with_own_code=False)
            except _UnpicklableError as error:
                advice = "Pass plain data, and create objects such as files, locks and clients inside the function."
                raise ParameterError(str(error), advice) from error.__cause__
        size = len(self._pickled.pickle_bytes) + len(self._pickled_arguments)
        if size > limits.CALL_BYTES:
            what = f"the pickled size of the function {self._name} with its arguments"
            raise LimitExceeded(what, size, limits.CALL_BYTES, "bytes", "Pass less data, or `load` it first.")

    async def send(
        self, executor: QueryExecutor, seconds: float | None, permit: RevocableWritePermit | None = None
    ) -> QueryReply:
        """Send the pickled function and arguments to the primary, which runs the function.

        See `QueryExecutor.run_query`.
        """
        assert isinstance(executor, PrimaryExecutor | SessionExecutor), (
            "only databases and sessions have `call`"
        )
        left = resolve_timeout_seconds(seconds, executor.seconds, executor.config)
        statements = (Statement(placeholder_sql_for_function_call(self._name)),)
        code = self._pickled
        build = partial(
            Call,
            pickled_function=code.pickle_bytes,
            function_digest=code.digest,
            pickled_arguments=self._pickled_arguments,
            python_version=PYTHON_VERSION,
        )
        if isinstance(executor, SessionExecutor):
            return await executor.run_in_session_order(build, Mode.RUN, statements, left, permit)
        return await executor.router.run_query(
            build(executor.database_id, Mode.RUN, statements, "", left, True), permit
        )

    def unpack_result(self, reply: QueryReply) -> Any:
        """Return the remote function's result from the primary's reply, or raise its exception.

        First print what the function wrote to stdout and stderr.
        """
        answer = reply.answer
        if not isinstance(answer, Answer):
            error = error_from_failure(answer)
            if isinstance(answer, FunctionCallFailure):
                _print_function_output(answer.output)
                if (raised := _unpickle_exception(answer.output.pickled)) is not None:
                    if error.may_have_applied and find_error_claiming_no_writes(raised) is not None:
                        raise error from raised
                    raise raised from error
            raise error
        returned = FunctionCallOutput.from_rows(answer.results[0])
        _print_function_output(returned)
        try:
            return pickle.loads(returned.pickled)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            reason = f"returned a result that this process cannot unpickle: {type(error).__name__}: {error}"
            if answer.wrote:
                cause = f"the function {self._name} {reason}"
                raise PartlyApplied(type(error).__name__, cause, "Its writes were committed.") from error
            raise FunctionError(self._name, reason) from error

    def _pickle_function_cached(self, function: Callable[..., object], key: int) -> _PickledFunction:
        captures = collect_captured_objects(function)
        known = _pickled_function_cache.get(key)
        if known is not None and are_same_captured_objects(known.captured_objects, captures):
            return known
        code = self._pickle_function(function, with_own_code=True)._replace(captured_objects=captures)
        # Another thread may have changed a captured value in the meantime.
        if len(code.pickle_bytes) <= _MAX_CACHED_PICKLE_BYTES and are_same_captured_objects(
            captures, collect_captured_objects(function)
        ):
            if len(_pickled_function_cache) >= MAX_CACHED_FUNCTIONS:
                _pickled_function_cache.clear()
            _pickled_function_cache[key] = code
        return code

    def _pickle_function(self, function: Callable[..., object], *, with_own_code: bool) -> _PickledFunction:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise ParameterError(
                f"the function {self._name} is a generator, which would "
                "run only after its transaction has ended",
                "Return a list instead.",
            )
        pickled = _pickle_or_raise(f"the function {self._name}", function, with_own_code)
        return _PickledFunction(
            pickled, hashlib.blake2b(pickled, digest_size=_FUNCTION_DIGEST_BYTES).digest()
        )

    def _pickle_arguments(self, arguments: tuple[object, ...], *, with_own_code: bool) -> bytes:
        if TYPES_NOT_NEEDING_CLOUDPICKLE.issuperset(map(type, arguments)):
            return pickle.dumps(arguments)
        return _pickle_or_raise(f"the arguments of the function {self._name}", arguments, with_own_code)


class _UnpicklableError(Exception):
    pass


def _pickle_or_raise(what: str, value: object, with_own_code: bool) -> bytes:
    try:
        return pickle_function_or_arguments(value, with_own_code=with_own_code)
    except NotAllowed:
        raise
    except Exception as error:  # a class can raise anything while it is pickled
        reraise_if_from_signal_handler(error)
        raise _UnpicklableError(f"{what} cannot be pickled: {type(error).__name__}: {error}") from error


def _unpickle_exception(pickled: bytes) -> Exception | None:
    """Unpickle the exception that a `Database.call` function raised. Return None if unpickling fails."""
    try:
        if pickled and isinstance(found := pickle.loads(pickled), Exception):
            return found
    except Exception as error:  # noqa: BLE001 - a class can raise anything while it is unpickled
        reraise_if_from_signal_handler(error)
    return None


def _print_function_output(returned: FunctionCallOutput) -> None:
    for data, stream in ((returned.stdout, sys.stdout), (returned.stderr, sys.stderr)):
        if data and stream is not None:
            try:
                stream.write(data.decode(errors="replace"))
            except (OSError, ValueError) as error:  # a closed stream must not hide a commit
                reraise_if_from_signal_handler(error)
