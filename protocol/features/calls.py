"""The wire types of `Database.call`.

`Call` is the only message that carries code. Only the Python client builds it: SQL text and HTTP requests become a
plain `Query`, whatever they contain.
"""

from __future__ import annotations

import sys
from typing import Final

import msgspec

from raylite.protocol.query import Failure, Query, Rows, StatementMeta

PYTHON_VERSION: Final = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"
"""This interpreter's name and minor version. Only the same version can run the bytecode of a pickled function."""
IS_USER_FUNCTION_PROCESS_ENV_VAR: Final = "RAYLITE_FUNCTION_PROCESS"
"""The environment variable that marks a child process which runs users' functions for `Database.call`."""
NESTED_CONNECTION_ERROR_ARGS: Final = (
    "using a raylite connection inside a function that `call` runs",
    "Use the function's `tx` argument. The function holds the database's writer, so it would wait for itself.",
)
"""The message and advice of the `NotAllowed` error for a function that opens its own raylite connection."""
_CALL_PLACEHOLDER_SQL_PREFIX: Final = "CALL "


class Call(Query, frozen=True):
    """A request to run a user's Python function in a transaction on the primary.

    It is a `Query`, so it is routed and retried like any write, with an idempotency key. Its SQL is a
    placeholder that never runs, and only names the function in `raylite queries`, statistics and traces.

    Attributes:
        pickled_function: The pickled function.
        function_digest: The hash of `pickled_function`, under which the process that runs it caches it.
        pickled_arguments: The pickled tuple of arguments.
        python_version: The client's `PYTHON_VERSION`.
    """

    pickled_function: bytes = b""
    function_digest: bytes = b""
    pickled_arguments: bytes = b""
    python_version: str = ""

    @property
    def function_name(self) -> str:
        """The name of the Python function that this request runs."""
        return self.statements[0].sql.removeprefix(_CALL_PLACEHOLDER_SQL_PREFIX)


def placeholder_sql_for_function_call(function: str) -> str:
    """Return the placeholder SQL, `CALL name`, that stands for a `Database.call` request in statistics and traces."""
    return _CALL_PLACEHOLDER_SQL_PREFIX + function


class FunctionCallOutput(msgspec.Struct, frozen=True, array_like=True):
    """The result and printed output of a function that `Database.call` ran.

    An `Answer` carries them as its only row, so that the primary can resend them when the client retries.

    Attributes:
        pickled: The pickled result, or the pickled exception of a failed call. Empty if there is none.
        stdout: What the function printed.
        stderr: What the function printed to `sys.stderr`.
    """

    pickled: bytes = b""
    stdout: bytes = b""
    stderr: bytes = b""

    def as_rows(self, meta: StatementMeta) -> Rows:
        """Encode this output as a query result with one row."""
        return Rows(self.__struct_fields__, [(self.pickled, self.stdout, self.stderr)], meta)

    @classmethod
    def from_rows(cls, rows: Rows) -> FunctionCallOutput:
        """Decode a function's output from the one-row query result that `as_rows` built."""
        return msgspec.convert(rows.rows[0], cls)


class FunctionCallFailure(Failure, frozen=True):
    """The error response to a `Database.call` whose function has run. It also carries the function's output."""

    output: FunctionCallOutput = FunctionCallOutput()
