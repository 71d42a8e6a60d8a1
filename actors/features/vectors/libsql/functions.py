"""libSQL's scalar functions of float32 vectors. Both systems store such a vector as its packed elements."""

from __future__ import annotations

from array import array
from collections.abc import Callable
from functools import partial
from typing import Final, NoReturn

import apsw

from raylite.actors.features.vectors import vec1
from raylite.actors.sqlite.apsw_types import Connection
from raylite.protocol.errors import NotAllowed, StatementError
from raylite.protocol.features.vectors import VECTOR_ELEMENT_BYTES
from raylite.protocol.query import Value

UNSUPPORTED_TYPES: Final = {2: "F64_BLOB", 3: "F1BIT_BLOB", 4: "F8_BLOB", 5: "F16_BLOB", 6: "FB16_BLOB"}
"""libSQL's other types, by the last byte of a value. A blob has that byte if its length is odd."""
USE_FLOAT32_ADVICE: Final = "raylite supports only float32 vectors. Use F32_BLOB(dimensions) and vector32()."
_FLOAT32_TYPE: Final = 1
_UNSUPPORTED_FUNCTIONS: Final = ("vector64", "vector1bit", "vector8", "vector16", "vectorb16")
_MAX_DIMENSIONS: Final = 65_536
"""libSQL's limit. It also bounds Python's objects, which do not count towards SQLite's heap limit."""


def register_libsql_functions(connection: Connection) -> None:
    """Register the functions. Those of the other vector types raise an error that names them."""
    create = partial(
        connection.create_scalar_function, flags=apsw.SQLITE_DETERMINISTIC | apsw.SQLITE_INNOCUOUS
    )
    distances = _Distances()
    create("vector", to_vector, 1)
    create("vector32", to_vector, 1)
    create("vector_extract", _to_text, 1)
    create("vector_distance_cos", distances.cosine, 2)
    create("vector_distance_l2", distances.euclidean, 2)
    for name in _UNSUPPORTED_FUNCTIONS:
        create(name, partial(_refuse_function, name), 1)


def to_vector(value: Value) -> bytes:
    """Return the packed elements of a blob, or of text such as `[1, 2.5]`."""
    if isinstance(value, str):
        value = _parse_text(value)
    elif not isinstance(value, bytes):
        raise StatementError(f"a vector must be text or a blob, not {apsw.format_sql_value(value)}")
    elif len(value) % 2:
        if value[-1] in UNSUPPORTED_TYPES:
            raise NotAllowed(f"a vector of the type {UNSUPPORTED_TYPES[value[-1]]}", USE_FLOAT32_ADVICE)
        value = value.removesuffix(bytes([_FLOAT32_TYPE]))
    if len(value) % VECTOR_ELEMENT_BYTES or len(value) > VECTOR_ELEMENT_BYTES * _MAX_DIMENSIONS:
        raise StatementError(
            f"{len(value):,} bytes are not a vector of up to {_MAX_DIMENSIONS:,} float32 values"
        )
    return value


def _parse_text(text: str) -> bytes:
    """Parse a list of numbers. It need not be JSON, because libSQL also accepts `.5` and `+1`."""
    text = text.strip()
    elements = text[1:-1].strip()
    # Python's `float` would also accept nan, inf and 1_000.
    if text[:1] + text[-1:] == "[]" and not any(one in elements for one in "nN_"):
        try:
            return array("f", map(float, elements.split(",", _MAX_DIMENSIONS) if elements else ())).tobytes()
        except ValueError:
            pass
    raise StatementError(
        f"a vector must be a list of up to {_MAX_DIMENSIONS:,} numbers, such as '[1, 2.5]', not {text[:40]!r}"
    )


def _to_text(value: Value) -> str:
    return f"[{','.join(f'{one:zg}' for one in array('f', to_vector(value)))}]"


def _refuse_function(name: str, _value: Value) -> NoReturn:
    raise NotAllowed(f"the function {name}", USE_FLOAT32_ADVICE)


class _Distances:
    """Computes distances with vec1, so that they agree with the order of a search. It serves one connection."""

    def __init__(self) -> None:
        self._evaluate: Callable[..., apsw.SQLiteValue] | None = None
        self._last_parsed = ("[]", b"")

    def cosine(self, first: Value, second: Value) -> float | None:
        """Return the cosine distance, or None if a vector is zero."""
        vectors = self._to_vectors(first, second)
        distance = self._measure("SELECT vec1_cos_distance(?, ?)", vectors) if vectors[0] else None
        return None if distance == 1 and not all(any(array("f", one)) for one in vectors) else distance

    def euclidean(self, first: Value, second: Value) -> float | None:
        vectors = self._to_vectors(first, second)
        return self._measure("SELECT sqrt(vec1_l2_distance(?, ?))", vectors) if vectors[0] else 0.0

    def _measure(self, sql: str, vectors: tuple[bytes, bytes]) -> float | None:
        self._evaluate = self._evaluate or vec1.create_evaluator()
        distance = self._evaluate(sql, *vectors)
        return array("f", [distance])[0] if isinstance(distance, float) else None

    def _to_vectors(self, first: Value, second: Value) -> tuple[bytes, bytes]:
        vectors = self._to_vector(first), self._to_vector(second)
        if len(vectors[0]) != len(vectors[1]):
            sizes = " != ".join(str(len(one) // VECTOR_ELEMENT_BYTES) for one in vectors)
            raise StatementError(f"the vectors of a distance must have the same length: {sizes}")
        return vectors

    def _to_vector(self, value: Value) -> bytes:
        if not isinstance(value, str):
            return to_vector(value)
        if value != self._last_parsed[0]:  # a scan passes the same text for every row
            self._last_parsed = value, to_vector(value)
        return self._last_parsed[1]
