"""Decide whether the points and commas in the numbers of a CSV file mark fractions or thousands.

A number such as 1,234 has two readings. The other columns or the delimiter decide between them, or else the user must.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raylite.files.tables.csv_types import (
    DECIMAL_COMMA_FORMATS,
    DECIMAL_POINT_FORMATS,
    ColumnProfile,
    NumberFormat,
)
from raylite.files.tables.notation import SET_DECIMAL_SEPARATOR_ADVICE
from raylite.files.tables.options import quote_for_message
from raylite.protocol.errors import ParameterError

_USER_NOTE_BY_NUMBER_FORMAT: Final = {
    NumberFormat.DECIMAL_COMMA: "Commas were read as decimal separators",
    NumberFormat.INTEGER_IN_DECIMAL_POINT_LOCALE: "Digits were read as groups of thousands",
    NumberFormat.INTEGER_IN_DECIMAL_COMMA_LOCALE: "Digits were read as groups of thousands",
}


def choose_number_formats(columns: Sequence[ColumnProfile], delimiter: str, decimal: str | None) -> list[str]:
    """Set each CSV column's `chosen_number_format`, and return messages that tell the user how it was read.

    Raise `ParameterError` if nothing shows whether a separator, as in 1,234, marks thousands or a fraction.
    """
    proven_by_file = {_unambiguous_decimal_separator(one, delimiter) for one in columns if one.is_numeric} - {
        ""
    }
    notes = list[str]()
    assumed = dict[str, list[str]]()
    for column in columns:
        if column.possible_number_formats == {NumberFormat.HEX_BLOB} and column.non_null_cell_count:
            column.chosen_number_format = NumberFormat.HEX_BLOB
        elif column.is_numeric:
            is_settled = NumberFormat.INTEGER in column.possible_number_formats or decimal is not None
            usable = (
                column.possible_number_formats
                if is_settled
                else _usable_number_formats(column, delimiter, proven_by_file)
            )
            if not usable:
                notes.append(
                    f"Column {quote_for_message(column.name)} is TEXT, because "
                    f"{column.non_integer_example}. {SET_DECIMAL_SEPARATOR_ADVICE}"
                )
                continue
            column.set_number_format(next(one for one in NumberFormat if one in usable))
            if not is_settled and column.chosen_number_format not in (None, NumberFormat.DECIMAL_POINT):
                assumed.setdefault(_USER_NOTE_BY_NUMBER_FORMAT[column.chosen_number_format], []).append(
                    quote_for_message(column.name)
                )
    notes += [f"{reading} in {', '.join(names)}." for reading, names in assumed.items()]
    return notes + [note for column in columns for note in column.user_notes()]


def _unambiguous_decimal_separator(column: ColumnProfile, delimiter: str) -> str:
    """Return the file's decimal separator if this column's cells prove which it is, and otherwise ""."""
    if column.possible_number_formats <= DECIMAL_POINT_FORMATS:
        return "." if column.has_cell_with_period or column.cells_with_comma_count else ""
    if not column.possible_number_formats <= DECIMAL_COMMA_FORMATS:
        return ""
    # In a comma-separated file, a few cells such as "2,2" are more often lists.
    if column.cells_with_comma_count:
        is_proof = (
            delimiter != ","
            or column.has_cell_with_period
            or 2 * column.cells_with_comma_count >= column.non_null_cell_count
        )
    else:  # digits that are grouped by points can be phone numbers
        is_proof = column.has_cell_with_period and delimiter != "," and column.cell_lengths_vary
    return (
        ","
        if is_proof
        or (column.must_be_numeric and (column.cells_with_comma_count or column.has_cell_with_period))
        else ""
    )


def _usable_number_formats(
    column: ColumnProfile, delimiter: str, proven_by_file: set[str]
) -> set[NumberFormat]:
    """Return the number formats that fit both a column's cells and the rest of the CSV file.

    The column must have cells other than plain integers. `proven_by_file` has the decimal separators that
    the file's columns use unambiguously. An empty result means that the column is loaded as text.
    Raise `ParameterError` if a separator could mark either thousands or a fraction.
    """
    with_point = column.possible_number_formats & DECIMAL_POINT_FORMATS
    with_comma = column.possible_number_formats & DECIMAL_COMMA_FORMATS
    if not (with_point and with_comma and (column.cells_with_comma_count or column.has_cell_with_period)):
        is_doubtful = NumberFormat.INTEGER_IN_DECIMAL_COMMA_LOCALE in with_comma or not with_point
        is_text = is_doubtful and not column.must_be_numeric and "," not in proven_by_file
        return set() if is_text else column.possible_number_formats
    if proven_by_file == {"."}:
        return with_point
    if proven_by_file == {","} and (delimiter != "," or column.cells_with_comma_count):
        return with_comma
    # Programs that write decimal commas do not separate fields by commas.
    if column.has_cell_with_period and delimiter == "," and "," not in proven_by_file:
        return with_point
    raise ParameterError(
        f"column {quote_for_message(column.name)} is ambiguous: {column.non_integer_example}, "
        "in which the separator can mark thousands or a fraction",
        SET_DECIMAL_SEPARATOR_ADVICE,
    )
