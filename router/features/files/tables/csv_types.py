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

from raylite.router.features.files.tables.arrow_batches import compute, integers
from raylite.router.features.files.tables.batches import ColumnValues, ValueKinds
from raylite.router.features.files.tables.conversion import misfit_error, rounding_note
from raylite.router.features.files.tables.notation import (
    GROUPS,
    HEX_BLOB,
    MISSING,
    REAL_DIGITS,
    hex_blob,
    is_rounded,
    number_pattern,
)
from raylite.router.features.files.tables.notes import boolean_note, date_note
from raylite.router.features.files.tables.options import TargetType, excerpt, type_option

_CODE: Final = r"^-?0\d"
_NEARLY_NUMBER: Final = r"^(?:[$€£¥] ?)?[-+(]?\p{Nd}[\p{Nd}.,．]*(?:[)-]| ?[%$€£¥]| \pL{1,3})?$"
_CODE_WITH_E: Final = r"^\d+(?:[eE]\d+)?$"
_ADDRESS: Final = r"^(?:(?:25[0-5]|2[0-4]\d|1?\d?\d)\.){3}(?:25[0-5]|2[0-4]\d|1?\d?\d)$"
_ZERO_FRACTION: Final = r"^[-+]?\d+(?:[.,]000)?$"
_MANY_DIGITS: Final = r"^[-+]?[^eE]{16}|[eE][-+]?\d{3}"
_SEPARATORS: Final = re.compile(f"[.,{GROUPS}]")
_NUMERIC: Final = (TargetType.INTEGER, TargetType.REAL, TargetType.NUMERIC)


class Notation(enum.Enum):
    """The number format of a CSV column.

    POINT and COMMA name the decimal separator. The WHOLE formats have no fraction, but may group thousands.
    """

    INTEGER = enum.auto()
    WHOLE_POINT = enum.auto()
    WHOLE_COMMA = enum.auto()
    POINT = enum.auto()
    COMMA = enum.auto()
    HEX = enum.auto()


WITH_POINT: Final = frozenset({Notation.WHOLE_POINT, Notation.POINT})
WITH_COMMA: Final = frozenset({Notation.WHOLE_COMMA, Notation.COMMA})

_PATTERNS: Final = {
    Notation.INTEGER: r"^[-+]?\d+$",
    Notation.WHOLE_POINT: number_pattern(".", fraction=False),
    Notation.WHOLE_COMMA: number_pattern(",", fraction=False),
    Notation.POINT: number_pattern("."),
    Notation.COMMA: number_pattern(","),
    Notation.HEX: HEX_BLOB,
}


class ColumnProfile:
    """Collects evidence about the type and the number notation of one CSV column from its cells.

    Attributes:
        notations: The notations that fit every cell.
        notation: The notation that `choose_notations` settled on, or None for text.
    """

    def __init__(self, name: str, wanted: TargetType | None, decimal: str | None) -> None:
        """Start an empty profile. `wanted` is the type that the table or the caller requires, if any."""
        self.name, self.wanted = name, wanted
        self.notation: Notation | None = None
        self.notations = set(Notation) - {".": WITH_COMMA, ",": WITH_POINT, None: frozenset()}[decimal]
        self.must_be_numeric = wanted in _NUMERIC
        if self.must_be_numeric:
            self.notations.remove(Notation.HEX)
        elif wanted is not None:
            self.notations = set()  # the cells are passed on as text, for `RowEncoder` to convert
        self.values = self.commas = self._rows = self._missing = self._nearly_numbers = 0
        self.has_point = self.has_nonzero_group = self._has_one_decimal = False
        self._has_minus = self._has_plus = self._is_code = self._is_long = self._overflows = False
        self._may_be_codes = self._may_be_addresses = True
        self._lengths: set[int] = set()
        self._first = self._version = ""
        self.example = self._misfit = self._inexact = ""

    def observe(self, cells: Any) -> None:
        """Update the profile with the column's next cells."""
        first_row, self._rows = self._rows + 1, self._rows + len(cells)
        if self._first == "" and cells.null_count < len(cells):
            self._first = cells.drop_null()[0].as_py()
        if self._is_code and not self.must_be_numeric:
            return
        is_noted = self._misfit and 2 * self._nearly_numbers < self.values
        if not self.notations and (self.wanted is not None or is_noted):
            return
        cleaned = _clean(cells)
        self.values += len(cleaned) - cleaned.null_count
        self._missing += cleaned.null_count - cells.null_count
        if cleaned.null_count == len(cleaned):
            return
        fitting = self._fitting_notations(cleaned)
        if self.notations and not fitting:
            self._misfit = self._describe_misfit(cleaned, first_row)
            if self.wanted is not None:
                raise misfit_error(self.name, self.wanted, self._misfit)
        self.notations = fitting
        if not fitting:
            self._nearly_numbers += compute.sum(
                compute.match_substring_regex(cleaned, _NEARLY_NUMBER)
            ).as_py()
        elif Notation.HEX not in fitting:
            self._observe_numbers(cleaned, first_row)

    def _fitting_notations(self, cleaned: Any) -> set[Notation]:
        if _are_digits(cleaned):
            return self.notations - {Notation.HEX}
        if Notation.INTEGER in self.notations and _all_match(cleaned, _PATTERNS[Notation.INTEGER]):
            return self.notations - {Notation.HEX}
        return {one for one in self.notations - {Notation.INTEGER} if _all_match(cleaned, _PATTERNS[one])}

    def _observe_numbers(self, cleaned: Any, first_row: int) -> None:
        self._nearly_numbers += len(cleaned) - cleaned.null_count
        self._is_code = self._is_code or _any(compute.match_substring_regex(cleaned, _CODE))
        self._has_minus = self._has_minus or _any(compute.starts_with(cleaned, "-"))
        self._has_plus = self._has_plus or _any(compute.starts_with(cleaned, "+"))
        if Notation.INTEGER in self.notations:
            self._may_be_addresses = False
        else:
            self.commas += compute.sum(compute.match_substring(cleaned, ",")).as_py()
            self.has_point = self.has_point or _any(compute.match_substring(cleaned, "."))
            self.example = self.example or _describe_first_mismatch(
                cleaned, _PATTERNS[Notation.INTEGER], first_row
            )
            self._may_be_addresses = self._may_be_addresses and _all_match(cleaned, _ADDRESS)
            self.has_nonzero_group = self.has_nonzero_group or not _all_match(cleaned, _ZERO_FRACTION)
        if self.wanted is None and self.has_point and not (self._version and self._has_one_decimal):
            self._observe_versions(cleaned)
        self._may_be_codes = self._may_be_codes and (
            _are_digits(cleaned) or _all_match(cleaned, _CODE_WITH_E)
        )
        lengths = compute.min_max(compute.binary_length(cleaned)).as_py()
        self._lengths.update(lengths.values())
        if lengths["max"] > 15 or not self.is_whole:
            for cell in cleaned.filter(compute.match_substring_regex(cleaned, _MANY_DIGITS)).to_pylist():
                self._observe_long(cell)

    def _observe_versions(self, cleaned: Any) -> None:
        """Record evidence that the cells are version numbers, such as 1.10 and 1.9 in the same column.

        Programs write real fractions either with a fixed length or without trailing zeros.
        """
        if not self._version:
            zeros = cleaned.filter(compute.ends_with(cleaned, "0"))
            found = zeros.filter(compute.match_substring_regex(zeros, r"^\d{1,4}\.[1-9]0$"))
            self._version = found[0].as_py() if len(found) else ""
        self._has_one_decimal = self._has_one_decimal or _any(compute.match_like(cleaned, "%._"))

    def _observe_long(self, cell: str) -> None:
        """Record whether a long number would lose digits as a REAL or overflow an INTEGER."""
        if self.notations & {Notation.WHOLE_POINT, Notation.WHOLE_COMMA} or cell.lstrip("-+").isdigit():
            digits = re.sub(r"\D", "", cell).lstrip("0")
            number = int(digits[:20] or 0)
            self._is_long = self._is_long or float(number) != number
            self._overflows = self._overflows or number > (1 << 63) - (cell[0] != "-")
            if self._is_long and not self._inexact:
                self._inexact = cell
        elif not self._inexact and (len(cell.strip("+-0.,")) > REAL_DIGITS + 1 or "e" in cell.lower()):
            self._inexact = cell if is_rounded(_SEPARATORS.sub("", cell)) else ""

    def _describe_misfit(self, cleaned: Any, first_row: int) -> str:
        """Describe the cell that ruled out the last possible number notation, for a message."""
        matches = {one: compute.match_substring_regex(cleaned, _PATTERNS[one]) for one in self.notations}
        last = max(matches, key=lambda one: compute.index(matches[one], False).as_py())
        cell = _describe_first_mismatch(cleaned, _PATTERNS[last], first_row)
        return f"{cell}, which is not a number" + (
            " in the notation of the other rows" if len(matches) < 3 else ""
        )

    @property
    def is_whole(self) -> bool:
        """Whether a notation without fractions fits every cell."""
        return bool(self.notations - {Notation.POINT, Notation.COMMA})

    @property
    def varies_in_length(self) -> bool:
        """Whether the cells differ in length, as amounts usually do and phone numbers do not."""
        return len(self._lengths) > 1

    @property
    def is_numeric(self) -> bool:
        """Whether to load the column as numbers: its type requires that, or no cell would lose its meaning."""
        if self.must_be_numeric or not self.notations - {Notation.HEX}:
            return self.must_be_numeric
        is_too_long = self._overflows or (self._is_long and not self.is_whole)
        is_phone_number = self.is_whole and self._has_plus and not self._has_minus
        return self.values > 0 and not (self._is_code or is_too_long or is_phone_number or self._may_identify)

    @property
    def _may_identify(self) -> bool:
        """Whether the cells are numbers that could also be IP addresses, or codes such as 12E12."""
        return bool(self.notations and self.example) and (self._may_be_addresses or self._may_be_codes)

    def notes(self) -> Iterator[str]:
        """Yield notes for the user about how the column's type was chosen and its values were changed."""
        name = excerpt(self.name)
        if self.notation is Notation.HEX:
            yield f"Column {name} was read as BLOBs in hexadecimal, such as {excerpt(self._first)}."
        elif self.notation is not None and not self._needs_converter:
            if self._missing:
                yield f"Column {name} has NULL in place of NA or a similar marker."
            if self._version and self._has_one_decimal:
                yield (
                    f"Column {name} has {excerpt(self._version)}, which lost its zero. "
                    f"If it is a version, pass {type_option(self.name, 'TEXT')}."
                )
            if self._inexact and not self.is_whole_notation:
                yield rounding_note(self.name, self._inexact)
        elif self.wanted is not None:
            return
        elif note := date_note(self.name, self._first) or boolean_note(self.name, self._first):
            yield note
        elif self._misfit and not self._is_code and 2 * self._nearly_numbers >= self.values:
            yield f"Column {name} is TEXT, because {self._misfit}."
        elif self._may_identify and not self._is_code:
            yield (
                f"Column {name} is TEXT, because {self.example}, which may be a code. "
                f"To read numbers, pass {type_option(self.name, 'REAL')}."
            )

    @property
    def _needs_converter(self) -> bool:
        """Whether cells must stay text for `ColumnConverter`, because the column's type may alter or reject one."""
        may_have_fraction = self.wanted is TargetType.INTEGER and not self.is_whole_notation
        return self.must_be_numeric and (
            self._is_code or bool(self._inexact) or self._overflows or may_have_fraction
        )

    @property
    def is_whole_notation(self) -> bool:
        """Whether the chosen notation has no fractions."""
        return self.notation not in (Notation.POINT, Notation.COMMA)

    def convert(self, cells: Any) -> ColumnValues:
        """Return the cells as values of the chosen notation."""
        if self.notation is None or self._needs_converter:
            kinds = ValueKinds.TEXT if cells.null_count < len(cells) else ValueKinds.NONE
            decimal = None if self.notation is None else "," if self.notation in WITH_COMMA else "."
            return ColumnValues(kinds, cells.to_pylist(), decimal)
        if self.notation is Notation.HEX:
            return ColumnValues(
                ValueKinds.BLOB, [None if one is None else hex_blob(one) for one in _clean(cells).to_pylist()]
            )
        if self.notation not in WITH_COMMA and not self._missing:
            with contextlib.suppress(pa.ArrowInvalid):  # most numbers need no rewriting
                return self._numbers(cells)
        group = "." if self.notation in WITH_COMMA else ","
        cells = compute.replace_substring_regex(_clean(cells), rf"^\+|[{group}{GROUPS}]", "")
        return self._numbers(compute.replace_substring(cells, ",", "."))

    def _numbers(self, cells: Any) -> ColumnValues:
        if not self.is_whole_notation:
            return ColumnValues(ValueKinds.REAL, cells.cast(pa.float64()).to_pylist())
        return integers(cells.cast(pa.int64()))


def _clean(cells: Any) -> Any:
    """Trim the cells, and replace those that stand for a missing number by NULL."""
    if _are_digits(cells):
        return cells
    trimmed = compute.utf8_trim_whitespace(cells)
    if not compute.all(compute.string_is_ascii(trimmed)).as_py():
        trimmed = compute.replace_substring(trimmed, "\N{MINUS SIGN}", "-")
    is_missing = compute.match_substring_regex(trimmed, MISSING)
    return (
        compute.if_else(is_missing, pa.nulls(len(cells), pa.string()), trimmed)
        if _any(is_missing)
        else trimmed
    )


def _are_digits(cells: Any) -> bool:
    """Return whether all cells consist of ASCII digits. This common case needs no regular expression."""
    return bool(compute.all(compute.ascii_is_decimal(cells)).as_py())


def _all_match(cells: Any, pattern: str) -> bool:
    return bool(compute.all(compute.match_substring_regex(cells, pattern)).as_py())


def _any(mask: Any) -> bool:
    return bool(compute.any(mask).as_py())


def _describe_first_mismatch(cells: Any, pattern: str, first_row: int) -> str:
    """Describe the first cell that does not match a pattern."""
    at = compute.index(compute.match_substring_regex(cells, pattern), False).as_py()
    return f"row {first_row + at} has {excerpt(cells[at].as_py())}"
