"""Convert the values of any source to the type of their column, or refuse them.

SQLite stores a value that does not fit its column's type as it is, and a later query then misses or misreads it.
"""

from __future__ import annotations

import contextlib
import math
import re
import struct
from collections.abc import Callable, Sequence
from decimal import Decimal
from itertools import filterfalse
from typing import Final

import msgspec

from raylite.files.tables import notation
from raylite.files.tables.notes import non_iso_date_warning
from raylite.files.tables.options import (
    TableLoadOptions,
    TargetColumnType,
    column_type_option_hint,
    quote_for_message,
)
from raylite.protocol.errors import ParameterError
from raylite.protocol.query import Value

_INTEGER_BY_BOOLEAN_WORD: Final = {
    **dict.fromkeys(("1", "1.0", "true", "t", "yes", "y", "on"), 1),
    **dict.fromkeys(("0", "0.0", "false", "f", "no", "n", "off"), 0),
}
_BOOLEAN_BY_COMMON_SPELLING: Final[dict[Value, int | None]] = {
    **{
        spell(word): truth
        for word, truth in _INTEGER_BY_BOOLEAN_WORD.items()
        for spell in (str.lower, str.title, str.upper)
    },
    None: None,
    0: 0,
    1: 1,
}
"""Maps the common inputs for a BOOLEAN column to 1, 0 or NULL, so that they need no parsing."""
_MISSING_VALUE_MARKER_PATTERN: Final = re.compile(notation.NULL_MARKER_PATTERN)
_NUMBER_PATTERN_BY_DECIMAL_SEPARATOR: Final = {
    None: re.compile(notation.build_number_pattern(".", grouped=False), re.ASCII),
    ".": re.compile(notation.build_number_pattern("."), re.ASCII),
    ",": re.compile(notation.build_number_pattern(","), re.ASCII),
}
_LEADING_ZERO_PATTERN: Final = re.compile(r"[-+]?0\d")
_SQLITE_NUMBER_PATTERN: Final = re.compile(r"\s*[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?\s*", re.ASCII)
"""Matches the text that SQLite converts to a number in a column with NUMERIC affinity."""
_KEEP_AS_TEXT_ADVICE: Final = "To keep the text, load it into a table that declares the column as TEXT."
_INT64_EXCLUSIVE_MAX: Final = 1 << 63
_MAX_INT64_DIGITS: Final = 19
_decode_json_float_list: Final = msgspec.json.Decoder(list[float]).decode


class _TypeMismatchError(Exception):
    """A value does not fit its column. The arguments are the reason and, optionally, advice."""


class ColumnConverter:
    """Converts the source values of one column to the type of the target table's column.

    Attributes:
        user_notes: Messages about values that were stored in another form, one for each kind.
    """

    def __init__(self, name: str, wanted: TargetColumnType, options: TableLoadOptions) -> None:
        self.name = name
        self._load_options = options
        self._allows_loss = options.requested_column_type(name) is not None
        self.target_type = wanted
        self._decimal_separator: str | None = None
        self.user_notes: dict[str, str] = {}
        self._vector_size_bytes = 0

    def convert(self, values: Sequence[Value], first_row: int, decimal: str | None) -> Sequence[Value]:
        """Convert values to the column's type. Raise `ParameterError` for the first one that does not fit.

        `first_row` is the row number of the first value, for error messages. `decimal` is the decimal
        separator of numbers that are given as text. None means a point, with no thousands separators.
        """
        self._decimal_separator = decimal
        if self.target_type is TargetColumnType.OTHER:  # SQLite does this conversion
            if note := non_iso_date_warning(self.name, next((one for one in values if type(one) is str), "")):
                self.user_notes.setdefault("date", note)
            return values
        if self.target_type is TargetColumnType.BOOLEAN and _BOOLEAN_BY_COMMON_SPELLING.keys() >= set(values):
            return [_BOOLEAN_BY_COMMON_SPELLING[one] for one in values]
        convert = _CONVERTER_BY_TARGET_TYPE[self.target_type]
        converted = list[Value]()
        for value in values:
            try:
                is_nan = isinstance(value, float) and math.isnan(value)
                converted.append(None if value is None or is_nan else convert(self, value))
            except _TypeMismatchError as misfit:
                reason, *advice = misfit.args
                found = (
                    f"row {first_row + len(converted)} has {_format_value_for_message(value)}, which {reason}"
                )
                raise type_mismatch_error(self.name, self.target_type, found, *advice) from None
        return converted

    def _to_integer(self, value: float | str | bytes) -> Value:
        number = self._parse_number(value)
        if number is None or isinstance(number, int):
            return number
        if not -_INT64_EXCLUSIVE_MAX <= number < _INT64_EXCLUSIVE_MAX:
            raise _TypeMismatchError("is beyond 64 bits")
        if number != int(number):
            raise _TypeMismatchError("has a fraction", self._decimal_separator_advice(value))
        return int(number)

    def _to_real(self, value: float | str | bytes) -> Value:
        number = self._parse_number(value)
        return None if number is None else self._round_to_real(number, value)

    def _to_numeric(self, value: float | str | bytes) -> Value:
        number = self._parse_number(value)
        if not isinstance(number, Decimal):
            return number
        is_integer = -_INT64_EXCLUSIVE_MAX <= number < _INT64_EXCLUSIVE_MAX and number == int(number)
        return int(number) if is_integer else self._round_to_real(number, value)

    def _to_boolean(self, value: float | str | bytes) -> Value:
        if isinstance(value, str):
            if (
                truth := _INTEGER_BY_BOOLEAN_WORD.get(value.strip().lower())
            ) is not None or self._is_missing_value_marker(value):
                return truth
        elif not isinstance(value, bytes) and value in (0, 1):
            return int(value)
        raise _TypeMismatchError("is neither true nor false")

    def _to_text(self, value: float | str | bytes) -> Value:
        if isinstance(value, bytes):
            self._add_user_note("is TEXT, but has BLOBs such as {}, which were stored as they are.", value)
            return value
        if isinstance(value, float):
            self._add_user_note("is TEXT, so floating-point numbers such as {} were stored as text.", value)
        return str(value)

    def _to_blob(self, value: float | str | bytes) -> Value:
        if isinstance(value, str):
            if (blob := notation.parse_hex_blob(value)) is not None:
                return blob
            if _parse_json_number_array(value):
                advice = f"To store float32 vectors, pass {column_type_option_hint(self.name, 'VECTOR')}."
                raise _TypeMismatchError("is a list of numbers", advice)
        if not isinstance(value, bytes):
            self._add_user_note(
                "is BLOB, but has other values such as {}, which were stored as they are.", value
            )
        return value

    def _to_float32_vector_blob(self, value: float | str | bytes) -> Value:
        blob = notation.parse_hex_blob(value) if isinstance(value, str) else value
        if isinstance(value, str) and blob is None:
            if self._is_missing_value_marker(value):
                return None
            if elements := _parse_json_number_array(value):
                try:
                    blob = struct.pack(f"<{len(elements)}f", *elements)
                except OverflowError:
                    raise _TypeMismatchError("has a number that is too large for float32") from None
                self._add_user_note("has lists such as {}, which were stored as float32 vectors.", value)
        if not isinstance(blob, bytes) or not blob or len(blob) % 4:
            raise _TypeMismatchError("is not a list of numbers")
        self._vector_size_bytes = self._vector_size_bytes or len(blob)
        if len(blob) != self._vector_size_bytes:
            raise _TypeMismatchError(
                f"has {len(blob) // 4} elements, not {self._vector_size_bytes // 4} as earlier rows"
            )
        return blob

    def refuse_numeric_text(self, values: Sequence[Value]) -> None:
        """Raise `ParameterError` if SQLite would change one of these values to fit its column's affinity."""
        texts = dict.fromkeys([one for one in values if type(one) is str])
        if changed := next(
            filterfalse(_text_round_trips_as_number, filter(_SQLITE_NUMBER_PATTERN.fullmatch, texts)), ""
        ):
            kind = "INTEGER" if changed.strip().lstrip("+-").isdigit() else "REAL"
            raise ParameterError(
                f"column {quote_for_message(self.name)} has a type for which SQLite would store the text "
                f"{quote_for_message(changed)} as a number",
                f"To store numbers, pass {column_type_option_hint(self.name, kind)}. {_KEEP_AS_TEXT_ADVICE}",
            )

    def _parse_number(self, value: float | str | bytes) -> int | float | Decimal | None:
        """Parse text as an `int` or a `Decimal`, without rounding. Return a number unchanged.

        Return None for text that stands for a missing value, such as NA.
        """
        if isinstance(value, bytes):
            raise _TypeMismatchError("is not a number")
        if not isinstance(value, str):
            return value
        text = value.strip().replace("\N{MINUS SIGN}", "-")
        if not _NUMBER_PATTERN_BY_DECIMAL_SEPARATOR[self._decimal_separator].fullmatch(text):
            if self._is_missing_value_marker(text):
                return None
            raise _TypeMismatchError("is not a number", self._decimal_separator_advice(text))
        if not self._allows_loss and _LEADING_ZERO_PATTERN.match(text):
            self._load_options.refuse_loss(
                self.name,
                f"is {self.target_type}, so {quote_for_message(value)} would lose its leading zeros",
                "drop them",
                "INTEGER" if self.target_type is TargetColumnType.INTEGER else "REAL",
                _KEEP_AS_TEXT_ADVICE,
            )
        if self._decimal_separator:
            text = text.translate(notation.TO_PYTHON_NUMBER_BY_DECIMAL_SEPARATOR[self._decimal_separator])
        return int(text) if len(text) < _MAX_INT64_DIGITS and text.isdigit() else Decimal(text)

    def _round_to_real(self, number: float | Decimal, value: Value) -> float:
        real = float(number)
        if not self._allows_loss and real != number and notation.loses_digits_as_real(str(number)):
            refuse_rounding(self.name, str(value), self._load_options)
        return real

    def _is_missing_value_marker(self, text: str) -> bool:
        if is_missing := _MISSING_VALUE_MARKER_PATTERN.fullmatch(text.strip()) is not None:
            self._add_user_note("has NULL in place of {} or a similar marker.", text)
        return is_missing

    def _decimal_separator_advice(self, value: Value) -> str:
        could_help = isinstance(value, str) and any(
            pattern.fullmatch(value)
            for decimal, pattern in _NUMBER_PATTERN_BY_DECIMAL_SEPARATOR.items()
            if decimal not in (None, self._decimal_separator)
        )
        return notation.SET_DECIMAL_SEPARATOR_ADVICE if could_help else ""

    def _add_user_note(self, template: str, value: Value) -> None:
        if template not in self.user_notes:
            self.user_notes[template] = (
                f"Column {quote_for_message(self.name)} {template.format(_format_value_for_message(value))}"
            )


_CONVERTER_BY_TARGET_TYPE: Final[
    dict[TargetColumnType, Callable[[ColumnConverter, float | str | bytes], Value]]
] = {
    TargetColumnType.INTEGER: ColumnConverter._to_integer,
    TargetColumnType.REAL: ColumnConverter._to_real,
    TargetColumnType.NUMERIC: ColumnConverter._to_numeric,
    TargetColumnType.BOOLEAN: ColumnConverter._to_boolean,
    TargetColumnType.TEXT: ColumnConverter._to_text,
    TargetColumnType.BLOB: ColumnConverter._to_blob,
    TargetColumnType.VECTOR: ColumnConverter._to_float32_vector_blob,
}


def type_mismatch_error(name: str, wanted: TargetColumnType, found: str, advice: str = "") -> ParameterError:
    """Return the error for a value that does not fit its column. `found` names the row, the value and the reason."""
    return ParameterError(
        f"column {quote_for_message(name)} is {wanted}, but {found}",
        advice
        or f"Correct the value, or load the column as text with {column_type_option_hint(name, 'TEXT')}.",
    )


def refuse_rounding(name: str, number: str, options: TableLoadOptions) -> None:
    """Raise `ParameterError` for a number with more digits than a REAL keeps, unless the caller chose the type."""
    options.refuse_loss(
        name,
        f"has {quote_for_message(number)}, which a REAL would round to about 16 digits",
        "round it",
        "REAL",
        f"To keep all digits, use a TEXT column, which {column_type_option_hint(name, 'TEXT')} creates.",
    )


def refuse_nan(name: str, options: TableLoadOptions) -> None:
    """Raise `ParameterError` for a column that has NaN, unless the caller chose its type."""
    options.refuse_loss(name, "has NaN, which SQLite cannot store", "store NULL instead", "REAL")


def _parse_json_number_array(text: str) -> list[float]:
    """Parse text as a JSON array of numbers. Return an empty list if the text is anything else."""
    if text.lstrip().startswith("["):
        with contextlib.suppress(msgspec.DecodeError, UnicodeError):
            return _decode_json_float_list(text)
    return []


def _text_round_trips_as_number(text: str) -> bool:
    """Return whether numeric text stays the same when SQLite converts it to a number and it is printed again."""
    if text.removeprefix("-").isdigit():
        return len(text) < _MAX_INT64_DIGITS and str(int(text)) == text
    return repr(float(text)) == text


def _format_value_for_message(value: Value) -> str:
    if isinstance(value, bytes):
        return f"X'{value[:16].hex()}'" + "..." * (len(value) > 16)
    return quote_for_message(value) if isinstance(value, str) else repr(value)
