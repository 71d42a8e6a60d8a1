"""Choose the type of each CSV column from all of its cells, and convert the cells.

A column becomes numeric only if every cell is a number in one notation. Digits that identify something rather than
count it, such as 01234 or +4930123456, stay text. So do numbers that SQLite would round. A column that can be either,
such as 1.10 beside 1.9, is refused.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from itertools import chain
from typing import Any, Final, NamedTuple

import pyarrow as pa

from raylite.files.tables import notation
from raylite.files.tables.arrow_batches import arrow_compute, convert_int64_array
from raylite.files.tables.batches import INT64_RANGE, ColumnValues, ValueKinds
from raylite.files.tables.conversion import type_mismatch_error
from raylite.files.tables.notes import boolean_text_warning, non_iso_date_warning
from raylite.files.tables.options import TargetColumnType, column_type_option_hint, quote_for_message
from raylite.protocol.errors import ParameterError

_NUMERIC_TYPES: Final = (TargetColumnType.INTEGER, TargetColumnType.REAL, TargetColumnType.NUMERIC)
_NUMBER_LIKE_PATTERN: Final = re.compile(r"\s*[$€£¥]? ?[-+(]?\d[\d.,．]*(?:[)-]| ?[%$€£¥]| \w{1,3})?\s*")
_POSSIBLE_PRECISION_LOSS_PATTERN: Final = r"^[-+]?[^eE]{16}|[eE][-+]?\d{3}"
_MAX_INT64_CHARACTERS: Final = 20


class _Trait(NamedTuple):
    """A column has a trait if one of its cells matches `pattern`, or with `matches=False`, if one does not."""

    pattern: str
    matches: bool = True


class _Example(NamedTuple):
    row: int
    cell: str

    def __str__(self) -> str:
        return f"row {self.row} has {quote_for_message(self.cell)}"


# The dictionaries have a trait for each decimal separator.
_NOT_NUMBER: Final = {one: _Trait(notation.build_number_pattern(one), False) for one in ".,"}
_NOT_WHOLE: Final = {one: _Trait(notation.build_number_pattern(one, fraction=False), False) for one in ".,"}
_CONTAINS: Final = {one: _Trait(f"[{one}]") for one in ".,"}
_NOT_BLOB: Final = _Trait(notation.HEX_BLOB_PATTERN, False)
_NOT_PLAIN_INTEGER: Final = _Trait(r"^[-+]?\d+$", False)
_NOT_CODE: Final = _Trait(r"^\d+(?:[eE]\d+)?$", False)
_NOT_IP_ADDRESS: Final = _Trait(r"^(?:(?:25[0-5]|2[0-4]\d|1?\d?\d)\.){3}(?:25[0-5]|2[0-4]\d|1?\d?\d)$", False)
_LEADING_ZERO: Final = _Trait(r"^-?0\d")
_PLUS: Final = _Trait(r"^\+")
_MINUS: Final = _Trait(r"^-")
_VERSION_TRAITS: Final = {
    one: [(_Trait(rf"^\d+[{one}]\d{{{n}}}0$"), _Trait(rf"[{one}]\d{{1,{n}}}$")) for n in (1, 2)]
    for one in ".,"
}
"""Pairs of a trailing zero and a shorter fraction, as in 1.10 and 1.9. Longer fractions are measurements."""
_TRAITS_OF_DIGITS: Final = (_NOT_BLOB, _NOT_IP_ADDRESS, _LEADING_ZERO)
_TRAITS_OF_INTEGERS: Final = (*_TRAITS_OF_DIGITS, _NOT_PLAIN_INTEGER, _NOT_CODE, _PLUS, _MINUS)
_TRAITS_OF_FRACTIONS: Final = (*_NOT_NUMBER.values(), *_NOT_WHOLE.values(), *_CONTAINS.values())


class ColumnProfile:
    """Collects the traits of the cells of one CSV column, chooses how to read them, and converts them."""

    def __init__(self, name: str, wanted: TargetColumnType | None, decimal: str | None) -> None:
        """Start an empty profile. `wanted` is the type that the table or the caller requires, if any."""
        self.name = name
        self._target_type = wanted
        self._must_be_numeric = wanted in _NUMERIC_TYPES
        self._allowed_separators = decimal or ".,"
        self._traits: dict[_Trait, _Example] = {}
        self._rounded_cell_by_separator: dict[str, str] = {}
        self._row_count = self._value_count = self._marker_count = self._comma_count = 0
        self._lengths: set[int] = set()
        self._first_cell = ""
        self._overflows_int64 = self._is_blob = False
        self._decimal: str | None = None  # the chosen separator, if the cells are read as numbers

    def observe_cells(self, cells: Any) -> None:
        """Update the profile with the column's next cells."""
        first_row = self._row_count + 1
        self._row_count += len(cells)
        if self._first_cell == "" and cells.null_count < len(cells):
            self._first_cell = cells.drop_null()[0].as_py()
        is_text = _LEADING_ZERO in self._traits or (_NOT_BLOB in self._traits and not self._separators)
        if not self._must_be_numeric and (is_text or self._target_type is not None):
            return
        cleaned = _trim_and_nullify_missing_cells(cells)
        self._value_count += len(cleaned) - cleaned.null_count
        self._marker_count += cleaned.null_count - cells.null_count
        if cleaned.null_count == len(cleaned):
            return
        are_digits = _are_all_cells_digits(cleaned)
        self._find_traits(_TRAITS_OF_DIGITS if are_digits else _TRAITS_OF_INTEGERS, cleaned, first_row)
        if not are_digits and _NOT_PLAIN_INTEGER in self._traits:
            self._find_traits(_TRAITS_OF_FRACTIONS, cleaned, first_row)
            for separator in self._separators:
                self._find_traits(chain(*_VERSION_TRAITS[separator]), cleaned, first_row)
            self._comma_count += arrow_compute.match_substring(cleaned, ",").true_count
        if self._separators:
            self._find_long_numbers(cleaned)
        elif self._target_type is not None:
            raise type_mismatch_error(self.name, self._target_type, self._describe_non_number())

    def _find_traits(self, traits: Iterable[_Trait], cells: Any, first_row: int) -> None:
        for trait in traits:
            if trait not in self._traits:
                found = arrow_compute.match_substring_regex(cells, trait.pattern)
                if found.true_count if trait.matches else found.false_count:
                    at = arrow_compute.index(found, trait.matches).as_py()
                    self._traits[trait] = _Example(first_row + at, cells[at].as_py())

    def _find_long_numbers(self, cells: Any) -> None:
        """Record the numbers that would lose digits as a REAL or overflow an INTEGER."""
        lengths = arrow_compute.min_max(arrow_compute.binary_length(cells)).as_py()
        self._lengths.update(lengths.values())
        if lengths["max"] <= notation.MAX_EXACT_REAL_DIGITS and _NOT_PLAIN_INTEGER not in self._traits:
            return
        long = cells.filter(arrow_compute.match_substring_regex(cells, _POSSIBLE_PRECISION_LOSS_PATTERN))
        with contextlib.suppress(pa.ArrowInvalid):  # most long numbers are REALs that a program printed
            long = long.filter(arrow_compute.not_equal(long, long.cast(pa.float64()).cast(pa.string())))
        for separator in self._separators:
            for cell in long.to_pylist():
                number = cell.translate(notation.TO_PYTHON_NUMBER_BY_DECIMAL_SEPARATOR[separator])
                if number.lstrip("+-").isdigit():
                    self._overflows_int64 |= (
                        len(number) > _MAX_INT64_CHARACTERS or int(number) not in INT64_RANGE
                    )
                if separator not in self._rounded_cell_by_separator and notation.loses_digits_as_real(number):
                    self._rounded_cell_by_separator[separator] = cell

    @property
    def _separators(self) -> list[str]:
        """The decimal separators with which every cell is a number."""
        return [one for one in self._allowed_separators if _NOT_NUMBER[one] not in self._traits]

    @property
    def _has_point_or_comma(self) -> bool:
        return any(one in self._traits for one in _CONTAINS.values())

    def _describe_non_number(self) -> str:
        """Describe the cell that ruled out the column's last notation."""
        examples = {self._traits[_NOT_NUMBER[one]] for one in self._allowed_separators}
        return f"{max(examples)}, which is not a number" + " in the notation of the other rows" * (
            len(examples) > 1
        )

    def _reason_against_numbers(self) -> str:
        """Return why a column without a type stays text although its cells are numbers, or else ""."""
        traits = self._traits
        if self._must_be_numeric:
            return ""
        if _NOT_PLAIN_INTEGER in traits and (_NOT_CODE not in traits or _NOT_IP_ADDRESS not in traits):
            return f"{traits[_NOT_PLAIN_INTEGER]}, which may be a code"
        if _PLUS in traits and _MINUS not in traits and not all(one in traits for one in _NOT_WHOLE.values()):
            return f"{traits[_PLUS]}, which may be a phone number"
        return "it has integers beyond 64 bits" if self._overflows_int64 else ""

    def proven_separator(self, delimiter: str) -> str:
        """Return the file's decimal separator if this column's cells prove which it is, and otherwise ""."""
        is_code = _LEADING_ZERO in self._traits and not self._must_be_numeric
        if (
            len(self._separators) != 1
            or not self._has_point_or_comma
            or is_code
            or self._reason_against_numbers()
        ):
            return ""
        if self._separators == ["."] or self._must_be_numeric:
            return self._separators[0]
        if not self._comma_count:  # groups of digits between points, of one length, can be phone numbers
            return "," if delimiter != "," and len(self._lengths) > 1 else ""
        # In a comma-separated file, a few cells such as "2,2" are more often lists.
        is_usual = _CONTAINS["."] in self._traits or 2 * self._comma_count >= self._value_count
        return "," if delimiter != "," or is_usual else ""

    def choose_reading(self, delimiter: str, proven: set[str]) -> list[str]:
        """Choose how to read the cells, and return notes for the user. `proven` has the file's proven separators.

        Raise `ParameterError` if nothing shows whether a separator, as in 1,234, marks thousands or a fraction,
        or whether the cells are numbers or versions.
        """
        column = f"Column {quote_for_message(self.name)}"
        if not self._must_be_numeric and (not self._value_count or _LEADING_ZERO in self._traits):
            return []
        if not self._separators:
            self._is_blob = _NOT_BLOB not in self._traits
            if self._is_blob:
                return [
                    f"{column} was read as BLOBs in hexadecimal, such as {quote_for_message(self._first_cell)}."
                ]
            if note := non_iso_date_warning(self.name, self._first_cell) or boolean_text_warning(
                self.name, self._first_cell
            ):
                return [note]
            is_surprising = _NUMBER_LIKE_PATTERN.fullmatch(self._first_cell)
            return [f"{column} is TEXT, because {self._describe_non_number()}."] if is_surprising else []
        if not (reason := self._reason_against_numbers()):
            self._decimal = self._choose_separator(delimiter, proven)
            if self._decimal is None:
                reason = str(self._traits[_NOT_PLAIN_INTEGER])
            elif self._is_rounded and not self._must_be_numeric:
                reason = (
                    f"a REAL would round {quote_for_message(self._rounded_cell_by_separator[self._decimal])}"
                )
        if reason:
            self._decimal = None
            hint = column_type_option_hint(self.name, "REAL")
            return [f"{column} is TEXT, because {reason}. To read numbers, pass {hint}."]
        self._refuse_possible_versions()
        notes = []
        if self._decimal == "," and not self._is_whole and len(self._allowed_separators) > 1:
            notes.append(f"Commas were read as decimal separators in {quote_for_message(self.name)}.")
        elif self._is_whole and _NOT_PLAIN_INTEGER in self._traits and len(self._allowed_separators) > 1:
            notes.append(f"Digits were read as groups of thousands in {quote_for_message(self.name)}.")
        if self._marker_count and not self._needs_per_value_conversion:
            notes.append(f"{column} has NULL in place of NA or a similar marker.")
        return notes

    def _refuse_possible_versions(self) -> None:
        """Raise `ParameterError` if a trailing zero may matter. As text, prices would compare wrongly."""
        if self._decimal is None or self._must_be_numeric or _MINUS in self._traits:
            return
        for padded, shorter in _VERSION_TRAITS[self._decimal]:
            if padded in self._traits and shorter in self._traits:
                raise ParameterError(
                    f"column {quote_for_message(self.name)} can hold numbers or versions: {self._traits[padded]}, "
                    f"whose last zero a number would lose, and {self._traits[shorter]}",
                    f"For numbers, pass {column_type_option_hint(self.name, 'REAL')}. "
                    f"To keep the text, pass {column_type_option_hint(self.name, 'TEXT')}.",
                )

    def _choose_separator(self, delimiter: str, proven: set[str]) -> str | None:
        """Return the decimal separator of a column of numbers, or None if they are more likely text."""
        separators = self._separators
        if _NOT_PLAIN_INTEGER not in self._traits or len(self._allowed_separators) == 1:
            return separators[0]
        if len(separators) == 1 or not self._has_point_or_comma:
            # 1.234.567, 1 234 and "1,2" are numbers only in a file that has decimal commas.
            is_doubtful = separators == [","] or _NOT_WHOLE[","] not in self._traits
            return None if is_doubtful and not self._must_be_numeric and "," not in proven else separators[0]
        # Programs that write a point for thousands do not separate fields by commas.
        has_points_beside_commas = delimiter == "," and not self._comma_count
        if proven == {"."} or (has_points_beside_commas and "," not in proven):
            return "."
        if proven == {","} and not has_points_beside_commas:
            return ","
        raise ParameterError(
            f"column {quote_for_message(self.name)} is ambiguous: {self._traits[_NOT_PLAIN_INTEGER]}, "
            "in which the separator can mark thousands or a fraction",
            notation.SET_DECIMAL_SEPARATOR_ADVICE,
        )

    @property
    def _is_whole(self) -> bool:
        return self._decimal is not None and _NOT_WHOLE[self._decimal] not in self._traits

    @property
    def _is_rounded(self) -> bool:
        is_real = not self._is_whole or self._target_type is TargetColumnType.REAL
        return is_real and self._decimal in self._rounded_cell_by_separator

    @property
    def _needs_per_value_conversion(self) -> bool:
        """Whether `ColumnConverter` must convert the numbers one by one, because it may have to refuse one."""
        may_have_fraction = self._target_type is TargetColumnType.INTEGER and not self._is_whole
        return _LEADING_ZERO in self._traits or self._is_rounded or self._overflows_int64 or may_have_fraction

    def convert_cells(self, cells: Any) -> ColumnValues:
        """Convert text cells to SQLite values, as `choose_reading` decided."""
        if self._is_blob:
            texts = _trim_and_nullify_missing_cells(cells).to_pylist()
            return ColumnValues(ValueKinds.BLOB, [one and notation.parse_hex_blob(one) for one in texts])
        if self._decimal is None or self._needs_per_value_conversion:
            kinds = ValueKinds.TEXT if cells.null_count < len(cells) else ValueKinds.NONE
            return ColumnValues(kinds, cells.to_pylist(), self._decimal)
        if self._decimal == "." and not self._marker_count:
            with contextlib.suppress(pa.ArrowInvalid):  # most numbers need no rewriting
                return self._cast_to_numbers(cells)
        group = "." if self._decimal == "," else ","
        cells = arrow_compute.replace_substring_regex(
            _trim_and_nullify_missing_cells(cells), rf"^\+|[{group}{notation.THOUSANDS_SEPARATORS}]", ""
        )
        return self._cast_to_numbers(arrow_compute.replace_substring(cells, ",", "."))

    def _cast_to_numbers(self, cells: Any) -> ColumnValues:
        if self._is_whole:
            return convert_int64_array(cells.cast(pa.int64()))
        return ColumnValues(ValueKinds.REAL, cells.cast(pa.float64()).to_pylist())


def _trim_and_nullify_missing_cells(cells: Any) -> Any:
    """Trim the cells, and replace those that stand for a missing number by NULL."""
    if _are_all_cells_digits(cells):
        return cells
    trimmed = arrow_compute.utf8_trim_whitespace(cells)
    if arrow_compute.string_is_ascii(trimmed).false_count:
        trimmed = arrow_compute.replace_substring(trimmed, "\N{MINUS SIGN}", "-")
    is_missing = arrow_compute.match_substring_regex(trimmed, notation.NULL_MARKER_PATTERN)
    return arrow_compute.if_else(is_missing, None, trimmed) if is_missing.true_count else trimmed


def _are_all_cells_digits(cells: Any) -> bool:
    """Return whether all cells consist of ASCII digits. This common case needs few regular expressions."""
    return not arrow_compute.ascii_is_decimal(cells).false_count
