"""Choose the type of each CSV column from all of its cells, and convert the cells.

A column becomes numeric only if every cell is a number in one notation. Digits that identify something rather than
count it, such as 01234 or +4930123456, stay text.
"""

from __future__ import annotations

import contextlib
import enum
import re
from collections.abc import Sequence
from typing import Any, Final

import pyarrow as pa

from raylite.policies.errors import ParameterError
from raylite.policies.table_load import ColumnType
from raylite.router.tables.arrow_batches import compute, integers
from raylite.router.tables.batches import BLOB_PREFIX, Kinds, Values
from raylite.router.tables.notes import date_note
from raylite.router.tables.options import shown

_MISSING: Final = r"^(?:|NA|N/A|n/a|#N/A|NaN|nan|NULL|null|None|\\N)$"
_SPACES: Final = " \u00a0\u202f\u2009"
_GROUPS: Final = f"{_SPACES}'’"
"""The separators of thousands that go with either decimal separator."""
_CODE: Final = r"^-?0\d"
_NEARLY_NUMBER: Final = r"^(?:[$€£¥] ?)?[-+(]?\p{Nd}[\p{Nd}.,．]*(?:[)-]| ?[%$€£¥]| \pL{1,3})?$"
_REAL_DIGITS: Final = 17
"""The most significant digits that are needed to write any REAL."""
_SET_DECIMAL: Final = "Set the decimal separator with `decimal=` or `--decimal`."


class Notation(enum.Enum):
    """A way to write all values of a column. WHOLE has no fraction, but may have separators of thousands."""

    INTEGER = enum.auto()
    WHOLE_POINT = enum.auto()
    WHOLE_COMMA = enum.auto()
    POINT = enum.auto()
    COMMA = enum.auto()
    HEX = enum.auto()


_WITH_POINT: Final = frozenset({Notation.WHOLE_POINT, Notation.POINT})
_WITH_COMMA: Final = frozenset({Notation.WHOLE_COMMA, Notation.COMMA})


def _pattern(decimal: str, group: str, *, fraction: bool) -> str:
    whole = rf"(?:\d+|[1-9]\d{{0,2}}(?:[{group}{_GROUPS}]\d{{3}})+)"
    if not fraction:
        return rf"^[-+]?{whole}$"
    return rf"^[-+]?(?:(?:{whole}(?:[{decimal}]\d+)?|[{decimal}]\d+)(?:[eE][-+]?\d{{1,3}})?|[Ii]nf|Infinity)$"


_PATTERNS: Final = {
    Notation.INTEGER: r"^[-+]?\d+$",
    Notation.WHOLE_POINT: _pattern(".", ",", fraction=False),
    Notation.WHOLE_COMMA: _pattern(",", ".", fraction=False),
    Notation.POINT: _pattern(".", ",", fraction=True),
    Notation.COMMA: _pattern(",", ".", fraction=True),
    Notation.HEX: r"^\\x(?:[0-9a-fA-F]{2})*$",
}


class ColumnProfile:
    """What the cells of one column have shown so far.

    Attributes:
        notations: The notations that fit every cell.
        notation: The notation that `choose_notations` settled on, or None for text.
    """

    def __init__(self, name: str, wanted: ColumnType | None, decimal: str | None) -> None:
        """`wanted` is the type from the table or the caller, if there is one."""
        self.name, self.wanted = name, wanted
        self.notation: Notation | None = None
        self.notations = set(Notation) - {".": _WITH_COMMA, ",": _WITH_POINT, None: frozenset()}[decimal]
        if wanted in (ColumnType.TEXT, ColumnType.BLOB):
            self.notations = {Notation.HEX} if wanted is ColumnType.BLOB else set()
        self.must_be_numeric = wanted in (ColumnType.INTEGER, ColumnType.REAL)
        self.values = self._rows = self._missing = self._nearly_numbers = 0
        self.has_comma = self.has_point = False
        self._has_minus = self._has_plus = self._is_code = self._is_long = self._overflows = False
        self._first = ""
        self.example = self._misfit = self._inexact = ""

    def observe(self, cells: Any) -> None:
        """Take the next cells into account."""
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
        fitting = self._fitting(cleaned)
        if self.notations and not fitting:
            self._misfit = self._describe_misfit(cleaned, first_row)
        self.notations = fitting
        if not fitting:
            self._nearly_numbers += compute.sum(
                compute.match_substring_regex(cleaned, _NEARLY_NUMBER)
            ).as_py()
        elif Notation.HEX not in fitting:
            self._observe_numbers(cleaned, first_row)

    def _fitting(self, cleaned: Any) -> set[Notation]:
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
        if Notation.INTEGER not in self.notations:
            self.has_comma = self.has_comma or _any(compute.match_substring(cleaned, ","))
            self.has_point = self.has_point or _any(compute.match_substring(cleaned, "."))
            self.example = self.example or _cell(cleaned, _PATTERNS[Notation.INTEGER], first_row)
        if compute.max(compute.binary_length(cleaned)).as_py() > 15:
            for cell in cleaned.filter(
                compute.match_substring_regex(cleaned, r"^[-+]?[^eE]{16,}$")
            ).to_pylist():
                self._observe_long(cell)

    def _observe_long(self, cell: str) -> None:
        """Note a number that a REAL or an INTEGER would change."""
        if self.notations & {Notation.WHOLE_POINT, Notation.WHOLE_COMMA} or cell.lstrip("-+").isdigit():
            digits = re.sub(r"\D", "", cell).lstrip("0")
            number = int(digits[:20] or 0)
            self._is_long = self._is_long or float(number) != number
            self._overflows = self._overflows or number > (1 << 63) - (cell[0] != "-")
            if self._is_long and not self._inexact:
                self._inexact = cell
        elif not self._inexact and len(cell.strip("+-0.,")) > _REAL_DIGITS + 1:
            self._inexact = cell if len(re.sub(r"\D", "", cell).strip("0")) > _REAL_DIGITS else ""

    def _describe_misfit(self, cleaned: Any, first_row: int) -> str:
        """Name the cell at which the last notation failed."""
        matches = {one: compute.match_substring_regex(cleaned, _PATTERNS[one]) for one in self.notations}
        last = max(matches, key=lambda one: compute.index(matches[one], False).as_py())
        return _cell(cleaned, _PATTERNS[last], first_row)

    @property
    def is_numeric(self) -> bool:
        """Whether the column can hold numbers without changing what a cell says."""
        if not self.notations - {Notation.HEX}:
            return False
        is_whole = bool(self.notations - {Notation.POINT, Notation.COMMA})
        if self._overflows or (self._is_long and not is_whole):
            return self.wanted is ColumnType.REAL
        is_phone_number = is_whole and self._has_plus and not self._has_minus
        return self.must_be_numeric or (self.values > 0 and not (self._is_code or is_phone_number))

    def check_wanted(self) -> None:
        """Raise `ParameterError` if the column must be numeric, and is not."""
        if self.must_be_numeric and self.notation is None:
            problem = (
                f"{self._misfit}, which is not a number" if self._misfit else "a number has too many digits"
            )
            raise ParameterError(
                f"column {shown(self.name)} is {self.wanted}, but {problem}",
                f"Correct the value, or load the column as text with {_type_option(self.name, 'TEXT')}.",
            )

    def rounding_note(self) -> str:
        """Return a note if a cell has more digits than its value keeps, and otherwise ""."""
        is_real = self.notation in (Notation.POINT, Notation.COMMA) or self.wanted is ColumnType.REAL
        if not (self._inexact and is_real):
            return ""
        return (
            f"Column {shown(self.name)} has numbers such as {shown(self._inexact)}, which were rounded to about 16 "
            f"digits. To keep all digits, load the column as text with {_type_option(self.name, 'TEXT')}."
        )

    def note(self) -> str:
        """Return what the user should know about the column, or ""."""
        name = shown(self.name)
        if self.notation is not None:
            return f"Column {name} has NULL in place of NA or a similar marker." if self._missing else ""
        if self.wanted is None and (note := date_note(self.name, self._first)):
            return note
        if (
            self.wanted is None
            and self._misfit
            and not self._is_code
            and 2 * self._nearly_numbers >= self.values
        ):
            return f"Column {name} is TEXT, because {self._misfit}, which is not a number."
        return ""

    def convert(self, cells: Any) -> Values:
        """Return the cells as values of the chosen notation."""
        if self.notation is None:
            return Values(Kinds.TEXT if cells.null_count < len(cells) else Kinds.NONE, cells.to_pylist())
        if self.notation is Notation.HEX:
            return Values(
                Kinds.BLOB, [None if one is None else _unhex(one) for one in _clean(cells).to_pylist()]
            )
        if self.notation not in _WITH_COMMA and not self._missing:
            with contextlib.suppress(pa.ArrowInvalid):  # most numbers need no rewriting
                return self._numbers(cells)
        group = "." if self.notation in _WITH_COMMA else ","
        cells = compute.replace_substring_regex(_clean(cells), rf"^\+|[{group}{_GROUPS}]", "")
        return self._numbers(compute.replace_substring(cells, ",", "."))

    def _numbers(self, cells: Any) -> Values:
        if self.notation in (Notation.POINT, Notation.COMMA) or self._overflows:
            return Values(Kinds.REAL, cells.cast(pa.float64()).to_pylist())
        return integers(cells.cast(pa.int64()))


def choose_notations(columns: Sequence[ColumnProfile], delimiter: str, decimal: str | None) -> list[str]:
    """Set the notation of each column and return notes. Raise `ParameterError` for a number such as 1,234.

    Such a number has two readings. Other columns decide between them if they show the file's decimal separator.
    """
    numeric = [one for one in columns if one.is_numeric]
    shows_point = any(one.has_point and one.notations == {Notation.POINT} for one in numeric)
    shows_comma = any(one.has_comma and one.notations == {Notation.COMMA} for one in numeric)
    notes = []
    for column in columns:
        if column.notations == {Notation.HEX} and column.values:
            column.notation = Notation.HEX
        elif column.is_numeric:
            usable = column.notations
            if Notation.INTEGER not in usable and decimal is None:
                usable = _disambiguate(column, delimiter, shows_point, shows_comma)
            column.notation = next((one for one in Notation if one in usable), None)
            if column.notation is None:
                notes.append(f"Column {shown(column.name)} is TEXT, because {column.example}. {_SET_DECIMAL}")
        column.check_wanted()
    if shows_comma and decimal is None:
        notes.append("Commas in numbers were read as decimal separators.")
    return notes + [note for column in columns for note in (column.note(), column.rounding_note()) if note]


def _disambiguate(
    column: ColumnProfile, delimiter: str, shows_point: bool, shows_comma: bool
) -> set[Notation]:
    with_point, with_comma = column.notations & _WITH_POINT, column.notations & _WITH_COMMA
    if not (with_point and with_comma and (column.has_comma or column.has_point)):
        # Digits that are grouped by points or spaces alone can be IP addresses or phone numbers.
        is_grouped = Notation.WHOLE_COMMA in with_comma
        return set() if is_grouped and not (column.must_be_numeric or shows_comma) else column.notations
    if shows_point != shows_comma and (shows_point or delimiter != "," or column.has_comma):
        return with_point if shows_point else with_comma
    if column.has_point and delimiter != ";" and not shows_comma:
        return with_point
    raise ParameterError(
        f"column {shown(column.name)} is ambiguous: {column.example}, "
        "in which the separator can mark thousands or a fraction",
        _SET_DECIMAL,
    )


def _clean(cells: Any) -> Any:
    """Trim the cells, and replace those that stand for a missing number by NULL."""
    if _are_digits(cells):
        return cells
    trimmed = compute.utf8_trim_whitespace(cells)
    if not compute.all(compute.string_is_ascii(trimmed)).as_py():
        trimmed = compute.replace_substring(trimmed, "\N{MINUS SIGN}", "-")
    is_missing = compute.match_substring_regex(trimmed, _MISSING)
    return (
        compute.if_else(is_missing, pa.nulls(len(cells), pa.string()), trimmed)
        if _any(is_missing)
        else trimmed
    )


def _are_digits(cells: Any) -> bool:
    """Recognize the most common kind of number without a regular expression."""
    return bool(compute.all(compute.ascii_is_decimal(cells)).as_py())


def _unhex(cell: str) -> bytes:
    return bytes.fromhex(cell.removeprefix(BLOB_PREFIX))


def _all_match(cells: Any, pattern: str) -> bool:
    return bool(compute.all(compute.match_substring_regex(cells, pattern)).as_py())


def _any(mask: Any) -> bool:
    return bool(compute.any(mask).as_py())


def _cell(cells: Any, pattern: str, first_row: int) -> str:
    """Describe the first cell that does not match a pattern."""
    at = compute.index(compute.match_substring_regex(cells, pattern), False).as_py()
    return f"row {first_row + at} has {shown(cells[at].as_py())}"


def _type_option(name: str, kind: str) -> str:
    return f"`types={{{shown(name)}: {kind!r}}}` or `--type`"
