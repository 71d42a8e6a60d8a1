"""Decide whether the points and commas in the numbers of a CSV file mark fractions or thousands.

A number such as 1,234 has two readings. The other columns, the column's type and the delimiter decide between them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raylite.policies.errors import ParameterError
from raylite.router.features.files.tables.csv_types import (
    DECIMAL_COMMA_NOTATIONS,
    DECIMAL_POINT_NOTATIONS,
    ColumnProfile,
    Notation,
)
from raylite.router.features.files.tables.notation import SET_DECIMAL_ADVICE
from raylite.router.features.files.tables.options import TargetType, excerpt

_NOTE_BY_NOTATION: Final = {
    Notation.COMMA: "Commas were read as decimal separators",
    Notation.POINT: "Points were read as decimal separators, not as separators of thousands,",
    Notation.WHOLE_POINT: "Digits were read as groups of thousands",
    Notation.WHOLE_COMMA: "Digits were read as groups of thousands",
}


def choose_notations(columns: Sequence[ColumnProfile], delimiter: str, decimal: str | None) -> list[str]:
    """Choose the number format of each CSV column, and return messages that tell the user what was assumed.

    Raise `ParameterError` if a column is ambiguous.
    """
    proven_by_file = {_proven_decimal_separator(one, delimiter) for one in columns if one.is_numeric} - {""}
    notes, assumed = list[str](), dict[str, list[str]]()
    for column in columns:
        if column.possible_notations == {Notation.HEX} and column.values:
            column.chosen_notation = Notation.HEX
        elif column.is_numeric:
            is_settled = Notation.INTEGER in column.possible_notations or decimal is not None
            usable = (
                column.possible_notations
                if is_settled
                else _usable_notations(column, delimiter, proven_by_file)
            )
            column.chosen_notation = next((one for one in Notation if one in usable), None)
            if column.chosen_notation is None:
                notes.append(
                    f"Column {excerpt(column.name)} is TEXT, because {column.example}. {SET_DECIMAL_ADVICE}"
                )
            elif not is_settled and _is_notation_assumed(column, proven_by_file):
                assumed.setdefault(_NOTE_BY_NOTATION[column.chosen_notation], []).append(excerpt(column.name))
    notes += [f"{reading} in {', '.join(names)}." for reading, names in assumed.items()]
    return notes + [note for column in columns for note in column.notes()]


def _proven_decimal_separator(column: ColumnProfile, delimiter: str) -> str:
    """Return the file's decimal separator if this column's cells prove which it is, and otherwise ""."""
    if column.possible_notations <= DECIMAL_POINT_NOTATIONS:
        return "." if column.has_point or column.comma_cell_count else ""
    if not column.possible_notations <= DECIMAL_COMMA_NOTATIONS:
        return ""
    if column.comma_cell_count:  # in a comma-separated file, a few cells such as "2,2" are more often lists
        is_proof = delimiter != "," or column.has_point or 2 * column.comma_cell_count >= column.values
    else:  # digits that are grouped by points can be phone numbers
        is_proof = column.has_point and delimiter != "," and column.varies_in_length
    return (
        "," if is_proof or (column.must_be_numeric and (column.comma_cell_count or column.has_point)) else ""
    )


def _usable_notations(column: ColumnProfile, delimiter: str, proven_by_file: set[str]) -> set[Notation]:
    """Return the number formats in which a column can be read, if it has cells other than plain integers.

    An empty set means that the column is loaded as text.
    """
    with_point, with_comma = (
        column.possible_notations & DECIMAL_POINT_NOTATIONS,
        column.possible_notations & DECIMAL_COMMA_NOTATIONS,
    )
    if not (with_point and with_comma and (column.comma_cell_count or column.has_point)):
        is_doubtful = Notation.WHOLE_COMMA in with_comma or not with_point
        is_text = is_doubtful and not column.must_be_numeric and "," not in proven_by_file
        return set() if is_text else column.possible_notations
    if proven_by_file == {"."}:
        return with_point
    if proven_by_file == {","} and (delimiter != "," or column.comma_cell_count):
        return with_comma
    if (
        column.wanted is TargetType.INTEGER
        and not proven_by_file
        and (delimiter != "," or column.comma_cell_count)
    ):
        if column.has_nonzero_digit_group and column.may_be_integers:
            return column.possible_notations - {Notation.POINT, Notation.COMMA}
    elif column.has_point and delimiter != ";" and "," not in proven_by_file:
        return with_point
    raise ParameterError(
        f"column {excerpt(column.name)} is ambiguous: {column.example}, "
        "in which the separator can mark thousands or a fraction",
        SET_DECIMAL_ADVICE,
    )


def _is_notation_assumed(column: ColumnProfile, proven_by_file: set[str]) -> bool:
    """Return whether a column's number format was guessed, so that the user should be told.

    A decimal point that the file's cells prove needs no message.
    """
    return column.chosen_notation is not Notation.POINT or (column.has_point and "." not in proven_by_file)
