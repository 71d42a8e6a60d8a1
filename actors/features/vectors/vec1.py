"""Load SQLite's vec1 extension, and check models before vec1 sees them.

vec1 trusts its input. A model with inconsistent flags makes it read a null pointer, for example. Only raylite's own
SQL therefore uses vec1's virtual tables (docs/internals/vector-indexes.md).
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache, partial
from typing import Final, NoReturn

import apsw
import msgspec
from apsw import sqlite_extra

from raylite.actors.sqlite.apsw_types import Connection
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed
from raylite.protocol.features.vectors import MAX_SQUARED_NORM, VECTOR_ELEMENT_BYTES

EXTENSION_PATH: Final = sqlite_extra.path("vec1") if sqlite_extra.has("vec1") else None
_REFUSED_FUNCTION_ADVICE: Final = {
    "vec1_train": "Training cannot be interrupted. Use `create_vector_index`, which trains in the client.",
    "vec1_config": "The setting would affect other clients. Pass `effort` to `vector_search` instead.",
}
_ARGUMENT_COUNTS_BY_FUNCTION: Final = {
    "vec1_cos_distance": 2, "vec1_l2_distance": 2, "vec1_to_json": 1, "vec1_to_json_f": 1, "vec1_to_json_i": 1,
}  # fmt: skip
"""The vec1 extension's scalar functions that a CHECK constraint can call, with their numbers of arguments."""
_TRAINED_MODEL_HEADER_STRUCT: Final = struct.Struct(">6I")
"""The binary header of a trained vec1 model: version, flags, dimensions, codebooks, buckets and metric."""
_TRAINED_MODEL_FORMAT_VERSION: Final = 4
_REQUIRED_MODEL_FLAGS: Final = 1
"""The flags that a model's header must have: product quantization of whole vectors, without a rotation."""
_DISTANCE_METRIC_CODES: Final = {"l2": 1, "cosine": 2}
_CENTROIDS_PER_CODEBOOK: Final = 256


def load_extension(connection: Connection) -> None:
    """Load the vec1 vector search extension with all its functions and modules.

    Some of them are not allowed to users, so the connection must not run any user's SQL.
    """
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 1)
    connection.load_extension(str(EXTENSION_PATH))
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 0)


def load_extension_for_user_sql(connection: Connection) -> None:
    """Load the vec1 extension, if APSW has it, without the functions and modules that users' SQL must not use.

    The functions are replaced rather than denied, because the authorizer does not see a call in a DEFAULT clause.
    """
    if EXTENSION_PATH is None:
        return
    load_extension(connection)
    connection.create_module("vec1cat", None)
    _override_vec1_from_json(connection)
    for name in _REFUSED_FUNCTION_ADVICE:
        for arguments in (1, 2):
            connection.create_scalar_function(name, partial(_raise_function_not_allowed, name), arguments)


def create_evaluator() -> Callable[..., apsw.SQLiteValue]:
    """Return a function that selects one value, given SQL and its parameters, on a private connection with vec1."""

    @cache
    def scratch() -> apsw.Connection:
        made = apsw.Connection(":memory:")
        load_extension(made)
        return made

    def call(sql: str, *values: apsw.SQLiteValue) -> apsw.SQLiteValue:
        result: apsw.SQLiteValue = scratch().execute(sql, values).get
        return result

    return call


def add_scalar_functions(connection: apsw.Connection) -> None:
    """Register vec1's scalar functions without loading the extension, as a connection to an untrusted file needs."""
    if EXTENSION_PATH is None:
        return
    call = create_evaluator()
    for name, count in _ARGUMENT_COUNTS_BY_FUNCTION.items():
        sql = f"SELECT {name}({', '.join('?' * count)})"
        connection.create_scalar_function(name, partial(call, sql), count, flags=apsw.SQLITE_INNOCUOUS)
    _override_vec1_from_json(connection)


def _override_vec1_from_json(connection: Connection) -> None:
    """Replace `vec1_from_json`, which reports bad JSON as a lack of memory, and parses a constant for each row."""
    flags = apsw.SQLITE_DETERMINISTIC | apsw.SQLITE_INNOCUOUS
    connection.create_scalar_function("vec1_from_json", _vector_from_json, 1, flags=flags)


def _vector_from_json(*values: apsw.SQLiteValue) -> bytes | None:
    (text,) = values
    if text is None:
        return None
    if isinstance(text, str):
        if len(text) > limits.SQL_BYTES:  # Python's objects do not count towards SQLite's heap limit
            raise apsw.SQLError(f"vec1_from_json: the text has more than {limits.SQL_BYTES:,} characters")
        with suppress(msgspec.DecodeError):
            if numbers := msgspec.json.decode(text, type=list[float]):
                return array("f", numbers).tobytes()
    raise apsw.SQLError("vec1_from_json: the argument must be text with a JSON array of one or more numbers")


def _raise_function_not_allowed(name: str, *_: object) -> NoReturn:
    raise NotAllowed(f"the function {name}", _REFUSED_FUNCTION_ADVICE[name])


def create_table_sql(name: str) -> str:
    """Return the SQL that creates an empty vec1 virtual table. Its one parameter is the trained model."""
    return (
        f"CREATE VIRTUAL TABLE {name} USING vec1(vector); INSERT INTO {name} (cmd, arg) VALUES ('rebuild', ?)"
    )


def describe_invalid_trained_model(model: bytes, metric: str, dimensions: int) -> str:
    """Return why a trained vector index model is unsafe to pass to vec1, or "" if it is valid.

    Only the kind of model that raylite trains is accepted.
    """
    if len(model) < _TRAINED_MODEL_HEADER_STRUCT.size:
        return "the model is truncated"
    version, flags, elements, codebooks, buckets, distance = _TRAINED_MODEL_HEADER_STRUCT.unpack_from(model)
    if version != _TRAINED_MODEL_FORMAT_VERSION:
        return (
            f"the model has vec1's format {version}, "
            f"but this release of raylite reads format {_TRAINED_MODEL_FORMAT_VERSION}"
        )
    if (flags, elements, distance) != (_REQUIRED_MODEL_FLAGS, dimensions, _DISTANCE_METRIC_CODES[metric]):
        return "the model was not trained for this index"
    if not (
        limits.MIN_VECTOR_DIMENSIONS_FOR_TRAINING <= codebooks <= elements
        and 2 <= buckets <= limits.MAX_VECTOR_INDEX_BUCKETS
    ):
        return "the model's header is corrupt"
    values = _CENTROIDS_PER_CODEBOOK * codebooks * -(-elements // codebooks) + buckets * elements
    if len(model) != _TRAINED_MODEL_HEADER_STRUCT.size + VECTOR_ELEMENT_BYTES * values:
        return "the model has the wrong size"
    limit = MAX_SQUARED_NORM**0.5
    if not all(abs(one) <= limit for one in array("f", model[_TRAINED_MODEL_HEADER_STRUCT.size :])):
        return "the model contains NaN, infinity or a value that is too large"
    with closing(apsw.Connection(":memory:")) as scratch:
        try:
            load_extension(scratch)
            scratch.execute(create_table_sql("trial"), (model,))
        except (apsw.SQLError, apsw.ExtensionLoadingError) as error:
            return f"the installed vec1 cannot read the model: {error}"
    return ""


def is_unreadable_index_error(error: apsw.Error) -> bool:
    """Return whether vec1 failed because of an index's format or content, rather than the disk or a timeout."""
    return isinstance(error, apsw.SQLError) or getattr(error, "extendedresult", 0) == apsw.SQLITE_CORRUPT_VTAB
