"""Choose the type of each CSV column from all of its cells, and convert the cells.

A column becomes numeric only if every cell is a number in one notation. Digits that identify something rather than
count it, such as 01234, +4930123456 or 1.10 beside 1.9, stay text. So do numbers that a REAL would round.
"""

from __future__ import annotations

import contextlib
import enum
import re
from collections.abc import Iterator
from typing import Any, Final

import pyarrow as pa

from raylite.files.tables.arrow_batches import arrow_compute, convert_int64_array
from raylite.files.tables.batches import ColumnValues, ValueKinds
from raylite.files.tables.conversion import type_mismatch_error
from raylite.files.tables.notation import (
    HEX_BLOB_PATTERN,
    NULL_MARKER_PATTERN,
    THOUSANDS_SEPARATORS,
    TO_PYTHON_NUMBER_BY_DECIMAL_SEPARATOR,
    build_number_pattern,
    loses_digits_as_real,
    parse_hex_blob,
)
from raylite.files.tables.notes import boolean_text_warning, non_iso_date_warning
from raylite.files.tables.options import TargetColumnType, column_type_option_hint, quote_for_message

_LEADING_ZERO_PATTERN: Final = r"^-?0\d"
_NUMBER_LIKE_PATTERN: Final = r"^(?:[$€£¥] ?)?[-+(]?\p{Nd}[\p{Nd}.,．]*(?:[)-]| ?[%$€£¥]| \pL{1,3})?$"
_DIGITS_WITH_EXPONENT_PATTERN: Final = r"^\d+(?:[eE]\d+)?$"
_IPV4_PATTERN: Final = r"^(?:(?:25[0-5]|2[0-4]\d|1?\d?\d)\.){3}(?:25[0-5]|2[0-4]\d|1?\d?\d)$"
_VERSION_PATTERN: Final = r"^\d{1,4}\.[1-9]\d?0$"
_POSSIBLE_PRECISION_LOSS_PATTERN: Final = r"^[-+]?[^eE]{16}|[eE][-+]?\d{3}"
_NUMERIC_TYPES: Final = (TargetColumnType.INTEGER, TargetColumnType.REAL, TargetColumnType.NUMERIC)


class NumberFormat(enum.Enum):
    """The notation in which a CSV column writes its numbers.

    `DECIMAL_POINT` (1,234.5) and `DECIMAL_COMMA` (1.234,5) may have a fraction.
    `INTEGER_IN_DECIMAL_POINT_LOCALE` (1,234) and `INTEGER_IN_DECIMAL_COMMA_LOCALE` (1.234) are integers
    that may have thousands separators.
    """

    INTEGER = enum.auto()
    INTEGER_IN_DECIMAL_POINT_LOCALE = enum.auto()
    INTEGER_IN_DECIMAL_COMMA_LOCALE = enum.auto()
    DECIMAL_POINT = enum.auto()
    DECIMAL_COMMA = enum.auto()
    HEX_BLOB = enum.auto()


DECIMAL_POINT_FORMATS: Final = frozenset(
    {NumberFormat.INTEGER_IN_DECIMAL_POINT_LOCALE, NumberFormat.DECIMAL_POINT}
)
DECIMAL_COMMA_FORMATS: Final = frozenset(
    {NumberFormat.INTEGER_IN_DECIMAL_COMMA_LOCALE, NumberFormat.DECIMAL_COMMA}
)

_PATTERN_BY_NUMBER_FORMAT: Final = {
    NumberFormat.INTEGER: r"^[-+]?\d+$",
    NumberFormat.INTEGER_IN_DECIMAL_POINT_LOCALE: build_number_pattern(".", fraction=False),
    NumberFormat.INTEGER_IN_DECIMAL_COMMA_LOCALE: build_number_pattern(",", fraction=False),
    NumberFormat.DECIMAL_POINT: build_number_pattern("."),
    NumberFormat.DECIMAL_COMMA: build_number_pattern(","),
    NumberFormat.HEX_BLOB: HEX_BLOB_PATTERN,
}


class ColumnProfile:
    """Collects statistics on the cells of one CSV column, from which its type and number format are inferred.

    Attributes:
        possible_number_formats: The number formats that fit every cell.
        chosen_number_format: The format that `choose_number_formats` chose, or None for text.
    """

    def __init__(self, name: str, wanted: TargetColumnType | None, decimal: str | None) -> None:
        """Start an empty profile. `wanted` is the type that the table or the caller requires, if any."""
        self.name = name
        self.target_type = wanted
        self.chosen_number_format: NumberFormat | None = None
        self.possible_number_formats = (
            set(NumberFormat)
            - {".": DECIMAL_COMMA_FORMATS, ",": DECIMAL_POINT_FORMATS, None: frozenset()}[decimal]
        )
        self.must_be_numeric = wanted in _NUMERIC_TYPES
        if self.must_be_numeric:
            self.possible_number_formats.remove(NumberFormat.HEX_BLOB)
        elif wanted is not None:
            # The cells are passed on as text, for `RowEncoder` to convert.
            self.possible_number_formats = set()
        self.non_null_cell_count = self.cells_with_comma_count = self._row_count = self._missing_count = (
            self._number_like_count
        ) = 0
        self.has_cell_with_period = False
        self._fewest_decimals = 3
        self._has_minus_sign = self._has_plus_sign = self._has_leading_zero = self._overflows_int64 = False
        self._may_be_ids = self._may_be_ip_addresses = True
        self._length_range: set[int] = set()
        self._first_cell = self._version_example = ""
        self.non_integer_example = self._non_numeric = self._first_lossy_cell = ""

    def observe_cells(self, cells: Any) -> None:
        """Update the profile with the column's next cells."""
        first_row = self._row_count + 1
        self._row_count = self._row_count + len(cells)
        if self._first_cell == "" and cells.null_count < len(cells):
            self._first_cell = cells.drop_null()[0].as_py()
        if self._has_leading_zero and not self.must_be_numeric:
            return
        is_noted = self._non_numeric and 2 * self._number_like_count < self.non_null_cell_count
        if not self.possible_number_formats and (self.target_type is not None or is_noted):
            return
        cleaned = _trim_and_nullify_missing_cells(cells)
        self.non_null_cell_count += len(cleaned) - cleaned.null_count
        self._missing_count += cleaned.null_count - cells.null_count
        if cleaned.null_count == len(cleaned):
            return
        fitting = self._matching_number_formats(cleaned)
        if self.possible_number_formats and not fitting:
            self._non_numeric = self._describe_non_numeric_cell(cleaned, first_row)
            if self.target_type is not None:
                raise type_mismatch_error(self.name, self.target_type, self._non_numeric)
        self.possible_number_formats = fitting
        if not fitting:
            self._number_like_count += arrow_compute.sum(
                arrow_compute.match_substring_regex(cleaned, _NUMBER_LIKE_PATTERN)
            ).as_py()
        elif NumberFormat.HEX_BLOB not in fitting:
            self._update_number_statistics(cleaned, first_row)

    def _matching_number_formats(self, cleaned: Any) -> set[NumberFormat]:
        if _are_all_cells_digits(cleaned):
            return self.possible_number_formats - {NumberFormat.HEX_BLOB}
        if NumberFormat.INTEGER in self.possible_number_formats and _all_cells_match_pattern(
            cleaned, _PATTERN_BY_NUMBER_FORMAT[NumberFormat.INTEGER]
        ):
            return self.possible_number_formats - {NumberFormat.HEX_BLOB}
        return {
            one
            for one in self.possible_number_formats - {NumberFormat.INTEGER}
            if _all_cells_match_pattern(cleaned, _PATTERN_BY_NUMBER_FORMAT[one])
        }

    def _update_number_statistics(self, cleaned: Any, first_row: int) -> None:
        self._number_like_count += len(cleaned) - cleaned.null_count
        self._has_leading_zero = self._has_leading_zero or _any_true(
            arrow_compute.match_substring_regex(cleaned, _LEADING_ZERO_PATTERN)
        )
        self._has_minus_sign = self._has_minus_sign or _any_true(arrow_compute.starts_with(cleaned, "-"))
        self._has_plus_sign = self._has_plus_sign or _any_true(arrow_compute.starts_with(cleaned, "+"))
        if NumberFormat.INTEGER in self.possible_number_formats:
            self._may_be_ip_addresses = False
        else:
            self.cells_with_comma_count += arrow_compute.sum(
                arrow_compute.match_substring(cleaned, ",")
            ).as_py()
            self.has_cell_with_period = self.has_cell_with_period or _any_true(
                arrow_compute.match_substring(cleaned, ".")
            )
            self.non_integer_example = self.non_integer_example or _describe_first_unmatched_cell(
                cleaned, _PATTERN_BY_NUMBER_FORMAT[NumberFormat.INTEGER], first_row
            )
            self._may_be_ip_addresses = self._may_be_ip_addresses and _all_cells_match_pattern(
                cleaned, _IPV4_PATTERN
            )
        if self.target_type is None and self.has_cell_with_period and not self._may_be_versions:
            self._detect_version_numbers(cleaned)
        self._may_be_ids = self._may_be_ids and (
            _are_all_cells_digits(cleaned) or _all_cells_match_pattern(cleaned, _DIGITS_WITH_EXPONENT_PATTERN)
        )
        lengths = arrow_compute.min_max(arrow_compute.binary_length(cleaned)).as_py()
        self._length_range.update(lengths.values())
        if lengths["max"] > 15 or not self.may_be_integers:
            long = cleaned.filter(
                arrow_compute.match_substring_regex(cleaned, _POSSIBLE_PRECISION_LOSS_PATTERN)
            )
            with contextlib.suppress(pa.ArrowInvalid):  # most long numbers are REALs that a program printed
                long = long.filter(arrow_compute.not_equal(long, long.cast(pa.float64()).cast(pa.string())))
            for cell in long.to_pylist():
                self._record_precision_loss(cell)

    def _detect_version_numbers(self, cleaned: Any) -> None:
        """Record evidence that the cells are version numbers, such as 1.10 and 1.9 in the same column.

        Ordinary decimals would have a fixed number of places (1.10, 1.90) or no trailing zeros (1.1, 1.9).
        """
        if len(self._version_example.partition(".")[2]) < 3:
            zeros = cleaned.filter(arrow_compute.ends_with(cleaned, "0"))
            found = zeros.filter(arrow_compute.match_substring_regex(zeros, _VERSION_PATTERN))
            self._version_example = max(
                [self._version_example, *found.unique().to_pylist()],
                key=lambda one: len(one.partition(".")[2]),
            )
        for decimals in range(self._fewest_decimals - 1, 0, -1):
            if _any_true(arrow_compute.match_substring_regex(cleaned, rf"\.\d{{{decimals}}}$")):
                self._fewest_decimals = decimals

    @property
    def _may_be_versions(self) -> bool:
        return len(self._version_example.partition(".")[2]) > self._fewest_decimals

    def _record_precision_loss(self, cell: str) -> None:
        """Record whether a long number would lose digits as a REAL or overflow an INTEGER."""
        if (
            self.possible_number_formats
            & {NumberFormat.INTEGER_IN_DECIMAL_POINT_LOCALE, NumberFormat.INTEGER_IN_DECIMAL_COMMA_LOCALE}
            or cell.lstrip("-+").isdigit()
        ):
            digits = re.sub(r"\D", "", cell).lstrip("0")
            number = int(digits[:20] or 0)
            self._overflows_int64 = self._overflows_int64 or number > (1 << 63) - (cell[0] != "-")
            if float(number) != number and not self._first_lossy_cell:
                self._first_lossy_cell = cell
        elif not self._first_lossy_cell:
            decimal = "." if NumberFormat.DECIMAL_POINT in self.possible_number_formats else ","
            if loses_digits_as_real(cell.translate(TO_PYTHON_NUMBER_BY_DECIMAL_SEPARATOR[decimal])):
                self._first_lossy_cell = cell

    def _describe_non_numeric_cell(self, cleaned: Any, first_row: int) -> str:
        """Describe, for a message, the cell that ruled out the column's last possible number format."""
        matches = {
            one: arrow_compute.match_substring_regex(cleaned, _PATTERN_BY_NUMBER_FORMAT[one])
            for one in self.possible_number_formats
        }
        last = max(matches, key=lambda one: arrow_compute.index(matches[one], False).as_py())
        cell = _describe_first_unmatched_cell(cleaned, _PATTERN_BY_NUMBER_FORMAT[last], first_row)
        return f"{cell}, which is not a number" + (
            " in the notation of the other rows" if len(matches) < 3 else ""
        )

    @property
    def may_be_integers(self) -> bool:
        """Whether every cell so far matches a number format that has no fractional part."""
        return bool(self.possible_number_formats - {NumberFormat.DECIMAL_POINT, NumberFormat.DECIMAL_COMMA})

    @property
    def cell_lengths_vary(self) -> bool:
        """Whether the cells differ in length, as amounts usually do and phone numbers do not."""
        return len(self._length_range) > 1

    @property
    def is_numeric(self) -> bool:
        """Whether to load the column as numbers: the target type requires it, or no cell would lose information."""
        if self.must_be_numeric or not self.possible_number_formats - {NumberFormat.HEX_BLOB}:
            return self.must_be_numeric
        is_phone_number = self.may_be_integers and self._has_plus_sign and not self._has_minus_sign
        return self.non_null_cell_count > 0 and not (
            self._has_leading_zero
            or self._overflows_int64
            or is_phone_number
            or self._may_be_ids_or_ip_addresses
            or self._may_be_versions
        )

    @property
    def _may_be_ids_or_ip_addresses(self) -> bool:
        """Whether the cells parse as numbers, but could also be IP addresses or identifiers such as 12E12."""
        return bool(self.possible_number_formats and self.non_integer_example) and (
            self._may_be_ip_addresses or self._may_be_ids
        )

    def set_number_format(self, chosen: NumberFormat) -> None:
        """Read the cells in this format, unless that would round one and the column may be text."""
        self.chosen_number_format = chosen
        if self._first_lossy_cell and not (self.has_integer_format or self.must_be_numeric):
            self.chosen_number_format = None

    def user_notes(self) -> Iterator[str]:
        """Yield messages that tell the user how the column's type was chosen."""
        name = quote_for_message(self.name)
        if self.chosen_number_format is NumberFormat.HEX_BLOB:
            yield (
                f"Column {name} was read as BLOBs in hexadecimal, "
                f"such as {quote_for_message(self._first_cell)}."
            )
        elif self.chosen_number_format is not None and not self._needs_per_value_conversion:
            if self._missing_count:
                yield f"Column {name} has NULL in place of NA or a similar marker."
        elif self.target_type is not None:
            return
        elif note := non_iso_date_warning(self.name, self._first_cell) or boolean_text_warning(
            self.name, self._first_cell
        ):
            yield note
        elif (
            self._non_numeric
            and not self._has_leading_zero
            and 2 * self._number_like_count >= self.non_null_cell_count
        ):
            yield f"Column {name} is TEXT, because {self._non_numeric}."
        elif (
            self.possible_number_formats
            and not self._has_leading_zero
            and (reason := self._reason_for_text())
        ):
            yield (
                f"Column {name} is TEXT, because {reason}. "
                f"To read numbers, pass {column_type_option_hint(self.name, 'REAL')}."
            )

    def _reason_for_text(self) -> str:
        if self._may_be_ids_or_ip_addresses:
            return f"{self.non_integer_example}, which may be a code"
        if self._may_be_versions:
            return f"{quote_for_message(self._version_example)} may be a version"
        return self._first_lossy_cell and f"a REAL would round {quote_for_message(self._first_lossy_cell)}"

    @property
    def _needs_per_value_conversion(self) -> bool:
        """Whether the cells must be converted one by one by `ColumnConverter`, instead of in bulk by Arrow.

        That is so if the target column is numeric and a cell may have to be refused: it has a leading
        zero, too many digits, or a fraction in an INTEGER column.
        """
        may_have_fraction = self.target_type is TargetColumnType.INTEGER and not self.has_integer_format
        return self.must_be_numeric and (
            self._has_leading_zero
            or bool(self._first_lossy_cell)
            or self._overflows_int64
            or may_have_fraction
        )

    @property
    def has_integer_format(self) -> bool:
        """Whether the chosen number format has no fractional part."""
        return self.chosen_number_format not in (NumberFormat.DECIMAL_POINT, NumberFormat.DECIMAL_COMMA)

    def convert_cells(self, cells: Any) -> ColumnValues:
        """Convert text cells to SQLite values, using the column's chosen number format."""
        if self.chosen_number_format is None or self._needs_per_value_conversion:
            kinds = ValueKinds.TEXT if cells.null_count < len(cells) else ValueKinds.NONE
            decimal = (
                None
                if self.chosen_number_format is None
                else ","
                if self.chosen_number_format in DECIMAL_COMMA_FORMATS
                else "."
            )
            return ColumnValues(kinds, cells.to_pylist(), decimal)
        if self.chosen_number_format is NumberFormat.HEX_BLOB:
            return ColumnValues(
                ValueKinds.BLOB,
                [
                    None if one is None else parse_hex_blob(one)
                    for one in _trim_and_nullify_missing_cells(cells).to_pylist()
                ],
            )
        if self.chosen_number_format not in DECIMAL_COMMA_FORMATS and not self._missing_count:
            with contextlib.suppress(pa.ArrowInvalid):  # most numbers need no rewriting
                return self._cast_to_numbers(cells)
        group = "." if self.chosen_number_format in DECIMAL_COMMA_FORMATS else ","
        cells = arrow_compute.replace_substring_regex(
            _trim_and_nullify_missing_cells(cells), rf"^\+|[{group}{THOUSANDS_SEPARATORS}]", ""
        )
        return self._cast_to_numbers(arrow_compute.replace_substring(cells, ",", "."))

    def _cast_to_numbers(self, cells: Any) -> ColumnValues:
        if not self.has_integer_format:
            return ColumnValues(ValueKinds.REAL, cells.cast(pa.float64()).to_pylist())
        return convert_int64_array(cells.cast(pa.int64()))


def _trim_and_nullify_missing_cells(cells: Any) -> Any:
    """Trim the cells, and replace those that stand for a missing number by NULL."""
    if _are_all_cells_digits(cells):
        return cells
    trimmed = arrow_compute.utf8_trim_whitespace(cells)
    if not arrow_compute.all(arrow_compute.string_is_ascii(trimmed)).as_py():
        trimmed = arrow_compute.replace_substring(trimmed, "\N{MINUS SIGN}", "-")
    is_missing = arrow_compute.match_substring_regex(trimmed, NULL_MARKER_PATTERN)
    return (
        arrow_compute.if_else(is_missing, pa.nulls(len(cells), pa.string()), trimmed)
        if _any_true(is_missing)
        else trimmed
    )


def _are_all_cells_digits(cells: Any) -> bool:
    """Return whether all cells consist of ASCII digits. This common case needs no regular expression."""
    return bool(arrow_compute.all(arrow_compute.ascii_is_decimal(cells)).as_py())


def _all_cells_match_pattern(cells: Any, pattern: str) -> bool:
    return bool(arrow_compute.all(arrow_compute.match_substring_regex(cells, pattern)).as_py())


def _any_true(mask: Any) -> bool:
    return bool(arrow_compute.any(mask).as_py())


def _describe_first_unmatched_cell(cells: Any, pattern: str, first_row: int) -> str:
    """Return the row number and text of the first cell that does not match `pattern`, for a message."""
    at = arrow_compute.index(arrow_compute.match_substring_regex(cells, pattern), False).as_py()
    return f"row {first_row + at} has {quote_for_message(cells[at].as_py())}"
