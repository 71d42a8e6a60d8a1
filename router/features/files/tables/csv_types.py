"""Choose the type of each CSV column from all of its cells, and convert the cells.

A column becomes numeric only if every cell is a number in one notation. Digits that identify something rather than
count it, such as 01234 or +4930123456, stay text.
"""

from __future__ import annotations

import contextlib
import enum
import re
from collections.abc import Iterator
from typing import Any, Final

import pyarrow as pa

from raylite.router.features.files.tables.arrow_batches import compute, convert_integers
from raylite.router.features.files.tables.batches import ColumnValues, ValueKinds
from raylite.router.features.files.tables.conversion import rounding_note, type_mismatch_error
from raylite.router.features.files.tables.notation import (
    HEX_BLOB_PATTERN,
    MAX_REAL_DIGITS,
    MISSING_NUMBER_PATTERN,
    THOUSANDS_SEPARATORS,
    loses_digits_as_real,
    number_pattern,
    parse_hex_blob,
)
from raylite.router.features.files.tables.notes import boolean_note, date_note
from raylite.router.features.files.tables.options import TargetType, excerpt, format_type_option

_LEADING_ZERO_PATTERN: Final = r"^-?0\d"
_NUMBER_LIKE_PATTERN: Final = r"^(?:[$€£¥] ?)?[-+(]?\p{Nd}[\p{Nd}.,．]*(?:[)-]| ?[%$€£¥]| \pL{1,3})?$"
_DIGITS_WITH_E_PATTERN: Final = r"^\d+(?:[eE]\d+)?$"
_IPV4_PATTERN: Final = r"^(?:(?:25[0-5]|2[0-4]\d|1?\d?\d)\.){3}(?:25[0-5]|2[0-4]\d|1?\d?\d)$"
_ZERO_FRACTION_PATTERN: Final = r"^[-+]?\d+(?:[.,]000)?$"
_LONG_NUMBER_PATTERN: Final = r"^[-+]?[^eE]{16}|[eE][-+]?\d{3}"
_SEPARATORS: Final = re.compile(f"[.,{THOUSANDS_SEPARATORS}]")
_NUMERIC_TYPES: Final = (TargetType.INTEGER, TargetType.REAL, TargetType.NUMERIC)


class Notation(enum.Enum):
    """The number format of a CSV column.

    `Notation.POINT` and `Notation.COMMA` are decimal numbers with that decimal separator. `Notation.WHOLE_POINT` and
    `Notation.WHOLE_COMMA` are integers in the same two conventions, which may have thousands separators.
    """

    INTEGER = enum.auto()
    WHOLE_POINT = enum.auto()
    WHOLE_COMMA = enum.auto()
    POINT = enum.auto()
    COMMA = enum.auto()
    HEX = enum.auto()


DECIMAL_POINT_NOTATIONS: Final = frozenset({Notation.WHOLE_POINT, Notation.POINT})
DECIMAL_COMMA_NOTATIONS: Final = frozenset({Notation.WHOLE_COMMA, Notation.COMMA})

_PATTERN_BY_NOTATION: Final = {
    Notation.INTEGER: r"^[-+]?\d+$",
    Notation.WHOLE_POINT: number_pattern(".", fraction=False),
    Notation.WHOLE_COMMA: number_pattern(",", fraction=False),
    Notation.POINT: number_pattern("."),
    Notation.COMMA: number_pattern(","),
    Notation.HEX: HEX_BLOB_PATTERN,
}


class ColumnProfile:
    """Collects statistics on the cells of one CSV column, from which its type and number format are inferred.

    Attributes:
        possible_notations: The notations that fit every cell.
        chosen_notation: The notation that `choose_notations` settled on, or None for text.
    """

    def __init__(self, name: str, wanted: TargetType | None, decimal: str | None) -> None:
        """Start an empty profile. `wanted` is the type that the table or the caller requires, if any."""
        self.name, self.wanted = name, wanted
        self.chosen_notation: Notation | None = None
        self.possible_notations = (
            set(Notation)
            - {".": DECIMAL_COMMA_NOTATIONS, ",": DECIMAL_POINT_NOTATIONS, None: frozenset()}[decimal]
        )
        self.must_be_numeric = wanted in _NUMERIC_TYPES
        if self.must_be_numeric:
            self.possible_notations.remove(Notation.HEX)
        elif wanted is not None:
            self.possible_notations = set()  # the cells are passed on as text, for `RowEncoder` to convert
        self.values = self.comma_cell_count = self._rows = self._missing = self._number_like_count = 0
        self.has_point = self.has_nonzero_digit_group = self._has_one_decimal = False
        self._has_minus = self._has_plus = self._has_leading_zero = self._has_inexact_integer = (
            self._overflows_int64
        ) = False
        self._may_be_codes = self._may_be_ip_addresses = True
        self._cell_lengths: set[int] = set()
        self._first_value = self._version_like_cell = ""
        self.example = self._mismatch_description = self._inexact_cell = ""

    def observe(self, cells: Any) -> None:
        """Update the profile with the column's next cells."""
        first_row, self._rows = self._rows + 1, self._rows + len(cells)
        if self._first_value == "" and cells.null_count < len(cells):
            self._first_value = cells.drop_null()[0].as_py()
        if self._has_leading_zero and not self.must_be_numeric:
            return
        is_noted = self._mismatch_description and 2 * self._number_like_count < self.values
        if not self.possible_notations and (self.wanted is not None or is_noted):
            return
        cleaned = _clean_cells(cells)
        self.values += len(cleaned) - cleaned.null_count
        self._missing += cleaned.null_count - cells.null_count
        if cleaned.null_count == len(cleaned):
            return
        fitting = self._fitting_notations(cleaned)
        if self.possible_notations and not fitting:
            self._mismatch_description = self._describe_mismatch(cleaned, first_row)
            if self.wanted is not None:
                raise type_mismatch_error(self.name, self.wanted, self._mismatch_description)
        self.possible_notations = fitting
        if not fitting:
            self._number_like_count += compute.sum(
                compute.match_substring_regex(cleaned, _NUMBER_LIKE_PATTERN)
            ).as_py()
        elif Notation.HEX not in fitting:
            self._observe_numbers(cleaned, first_row)

    def _fitting_notations(self, cleaned: Any) -> set[Notation]:
        if _are_digits(cleaned):
            return self.possible_notations - {Notation.HEX}
        if Notation.INTEGER in self.possible_notations and _all_match(
            cleaned, _PATTERN_BY_NOTATION[Notation.INTEGER]
        ):
            return self.possible_notations - {Notation.HEX}
        return {
            one
            for one in self.possible_notations - {Notation.INTEGER}
            if _all_match(cleaned, _PATTERN_BY_NOTATION[one])
        }

    def _observe_numbers(self, cleaned: Any, first_row: int) -> None:
        self._number_like_count += len(cleaned) - cleaned.null_count
        self._has_leading_zero = self._has_leading_zero or _any_true(
            compute.match_substring_regex(cleaned, _LEADING_ZERO_PATTERN)
        )
        self._has_minus = self._has_minus or _any_true(compute.starts_with(cleaned, "-"))
        self._has_plus = self._has_plus or _any_true(compute.starts_with(cleaned, "+"))
        if Notation.INTEGER in self.possible_notations:
            self._may_be_ip_addresses = False
        else:
            self.comma_cell_count += compute.sum(compute.match_substring(cleaned, ",")).as_py()
            self.has_point = self.has_point or _any_true(compute.match_substring(cleaned, "."))
            self.example = self.example or _describe_first_mismatch(
                cleaned, _PATTERN_BY_NOTATION[Notation.INTEGER], first_row
            )
            self._may_be_ip_addresses = self._may_be_ip_addresses and _all_match(cleaned, _IPV4_PATTERN)
            self.has_nonzero_digit_group = self.has_nonzero_digit_group or not _all_match(
                cleaned, _ZERO_FRACTION_PATTERN
            )
        if self.wanted is None and self.has_point and not (self._version_like_cell and self._has_one_decimal):
            self._observe_versions(cleaned)
        self._may_be_codes = self._may_be_codes and (
            _are_digits(cleaned) or _all_match(cleaned, _DIGITS_WITH_E_PATTERN)
        )
        lengths = compute.min_max(compute.binary_length(cleaned)).as_py()
        self._cell_lengths.update(lengths.values())
        if lengths["max"] > 15 or not self.may_be_integers:
            for cell in cleaned.filter(
                compute.match_substring_regex(cleaned, _LONG_NUMBER_PATTERN)
            ).to_pylist():
                self._observe_long_number(cell)

    def _observe_versions(self, cleaned: Any) -> None:
        """Record evidence that the cells are version numbers, such as 1.10 and 1.9 in the same column.

        Programs write real fractions either with a fixed length or without trailing zeros.
        """
        if not self._version_like_cell:
            zeros = cleaned.filter(compute.ends_with(cleaned, "0"))
            found = zeros.filter(compute.match_substring_regex(zeros, r"^\d{1,4}\.[1-9]0$"))
            self._version_like_cell = found[0].as_py() if len(found) else ""
        self._has_one_decimal = self._has_one_decimal or _any_true(compute.match_like(cleaned, "%._"))

    def _observe_long_number(self, cell: str) -> None:
        """Record whether a long number would lose digits as a REAL or overflow an INTEGER."""
        if (
            self.possible_notations & {Notation.WHOLE_POINT, Notation.WHOLE_COMMA}
            or cell.lstrip("-+").isdigit()
        ):
            digits = re.sub(r"\D", "", cell).lstrip("0")
            number = int(digits[:20] or 0)
            self._has_inexact_integer = self._has_inexact_integer or float(number) != number
            self._overflows_int64 = self._overflows_int64 or number > (1 << 63) - (cell[0] != "-")
            if self._has_inexact_integer and not self._inexact_cell:
                self._inexact_cell = cell
        elif not self._inexact_cell and (
            len(cell.strip("+-0.,")) > MAX_REAL_DIGITS + 1 or "e" in cell.lower()
        ):
            self._inexact_cell = cell if loses_digits_as_real(_SEPARATORS.sub("", cell)) else ""

    def _describe_mismatch(self, cleaned: Any, first_row: int) -> str:
        """Describe, for a message, the cell that ruled out the column's last possible number format."""
        matches = {
            one: compute.match_substring_regex(cleaned, _PATTERN_BY_NOTATION[one])
            for one in self.possible_notations
        }
        last = max(matches, key=lambda one: compute.index(matches[one], False).as_py())
        cell = _describe_first_mismatch(cleaned, _PATTERN_BY_NOTATION[last], first_row)
        return f"{cell}, which is not a number" + (
            " in the notation of the other rows" if len(matches) < 3 else ""
        )

    @property
    def may_be_integers(self) -> bool:
        """Whether every cell so far matches a number format that has no fractional part."""
        return bool(self.possible_notations - {Notation.POINT, Notation.COMMA})

    @property
    def varies_in_length(self) -> bool:
        """Whether the cells differ in length, as amounts usually do and phone numbers do not."""
        return len(self._cell_lengths) > 1

    @property
    def is_numeric(self) -> bool:
        """Whether to load the column as numbers: the target type requires it, or no cell would lose information."""
        if self.must_be_numeric or not self.possible_notations - {Notation.HEX}:
            return self.must_be_numeric
        is_too_long = self._overflows_int64 or (self._has_inexact_integer and not self.may_be_integers)
        is_phone_number = self.may_be_integers and self._has_plus and not self._has_minus
        return self.values > 0 and not (
            self._has_leading_zero or is_too_long or is_phone_number or self._may_be_identifiers
        )

    @property
    def _may_be_identifiers(self) -> bool:
        """Whether the cells are numbers that could also be IP addresses, or codes such as 12E12."""
        return bool(self.possible_notations and self.example) and (
            self._may_be_ip_addresses or self._may_be_codes
        )

    def notes(self) -> Iterator[str]:
        """Yield messages that tell the user how the column's type was chosen and which values were changed."""
        name = excerpt(self.name)
        if self.chosen_notation is Notation.HEX:
            yield f"Column {name} was read as BLOBs in hexadecimal, such as {excerpt(self._first_value)}."
        elif self.chosen_notation is not None and not self._needs_converter:
            if self._missing:
                yield f"Column {name} has NULL in place of NA or a similar marker."
            if self._version_like_cell and self._has_one_decimal:
                yield (
                    f"Column {name} has {excerpt(self._version_like_cell)}, which lost its zero. "
                    f"If it is a version, pass {format_type_option(self.name, 'TEXT')}."
                )
            if self._inexact_cell and not self.is_whole_notation:
                yield rounding_note(self.name, self._inexact_cell)
        elif self.wanted is not None:
            return
        elif note := date_note(self.name, self._first_value) or boolean_note(self.name, self._first_value):
            yield note
        elif (
            self._mismatch_description
            and not self._has_leading_zero
            and 2 * self._number_like_count >= self.values
        ):
            yield f"Column {name} is TEXT, because {self._mismatch_description}."
        elif self._may_be_identifiers and not self._has_leading_zero:
            yield (
                f"Column {name} is TEXT, because {self.example}, which may be a code. "
                f"To read numbers, pass {format_type_option(self.name, 'REAL')}."
            )

    @property
    def _needs_converter(self) -> bool:
        """Whether to pass the cells to `ColumnConverter` as text, because the target type may alter or reject some."""
        may_have_fraction = self.wanted is TargetType.INTEGER and not self.is_whole_notation
        return self.must_be_numeric and (
            self._has_leading_zero or bool(self._inexact_cell) or self._overflows_int64 or may_have_fraction
        )

    @property
    def is_whole_notation(self) -> bool:
        """Whether the chosen number format has no fractional part."""
        return self.chosen_notation not in (Notation.POINT, Notation.COMMA)

    def convert(self, cells: Any) -> ColumnValues:
        """Convert text cells to SQLite values, using the column's chosen number format."""
        if self.chosen_notation is None or self._needs_converter:
            kinds = ValueKinds.TEXT if cells.null_count < len(cells) else ValueKinds.NONE
            decimal = (
                None
                if self.chosen_notation is None
                else ","
                if self.chosen_notation in DECIMAL_COMMA_NOTATIONS
                else "."
            )
            return ColumnValues(kinds, cells.to_pylist(), decimal)
        if self.chosen_notation is Notation.HEX:
            return ColumnValues(
                ValueKinds.BLOB,
                [None if one is None else parse_hex_blob(one) for one in _clean_cells(cells).to_pylist()],
            )
        if self.chosen_notation not in DECIMAL_COMMA_NOTATIONS and not self._missing:
            with contextlib.suppress(pa.ArrowInvalid):  # most numbers need no rewriting
                return self._numbers(cells)
        group = "." if self.chosen_notation in DECIMAL_COMMA_NOTATIONS else ","
        cells = compute.replace_substring_regex(
            _clean_cells(cells), rf"^\+|[{group}{THOUSANDS_SEPARATORS}]", ""
        )
        return self._numbers(compute.replace_substring(cells, ",", "."))

    def _numbers(self, cells: Any) -> ColumnValues:
        if not self.is_whole_notation:
            return ColumnValues(ValueKinds.REAL, cells.cast(pa.float64()).to_pylist())
        return convert_integers(cells.cast(pa.int64()))


def _clean_cells(cells: Any) -> Any:
    """Trim the cells, and replace those that stand for a missing number by NULL."""
    if _are_digits(cells):
        return cells
    trimmed = compute.utf8_trim_whitespace(cells)
    if not compute.all(compute.string_is_ascii(trimmed)).as_py():
        trimmed = compute.replace_substring(trimmed, "\N{MINUS SIGN}", "-")
    is_missing = compute.match_substring_regex(trimmed, MISSING_NUMBER_PATTERN)
    return (
        compute.if_else(is_missing, pa.nulls(len(cells), pa.string()), trimmed)
        if _any_true(is_missing)
        else trimmed
    )


def _are_digits(cells: Any) -> bool:
    """Return whether all cells consist of ASCII digits. This common case needs no regular expression."""
    return bool(compute.all(compute.ascii_is_decimal(cells)).as_py())


def _all_match(cells: Any, pattern: str) -> bool:
    return bool(compute.all(compute.match_substring_regex(cells, pattern)).as_py())


def _any_true(mask: Any) -> bool:
    return bool(compute.any(mask).as_py())


def _describe_first_mismatch(cells: Any, pattern: str, first_row: int) -> str:
    """Describe the first cell that does not match a pattern."""
    at = compute.index(compute.match_substring_regex(cells, pattern), False).as_py()
    return f"row {first_row + at} has {excerpt(cells[at].as_py())}"
