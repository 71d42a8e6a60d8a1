"""The options and the result of `Database.load`, which loads data into a table."""

from __future__ import annotations

import enum
import shlex
from typing import Final

import msgspec

from raylite.files.text import check_encoding_name
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.table_load import ColumnType, casefold_identifier
from raylite.protocol.json_encoding import make_json_encodable

_DELIMITER_BY_ALIAS: Final = {"tab": "\t", "\\t": "\t"}
_MAX_QUOTED_EXCERPT_CHARACTERS: Final = 60


class TargetColumnType(enum.StrEnum):
    """The type that a loaded column's values are converted to, from the table's schema or the `types` option.

    It decides how values are read.

    NUMERIC is a number with or without a fraction, as in a DECIMAL column. VECTOR is a BLOB of float32 values.
    OTHER is any other declared type, such as DATE, for which SQLite converts text that looks like a number.
    """

    INTEGER = "INTEGER"
    REAL = "REAL"
    NUMERIC = "NUMERIC"
    BOOLEAN = "BOOLEAN"
    TEXT = "TEXT"
    BLOB = "BLOB"
    VECTOR = "VECTOR"
    OTHER = "OTHER"


DECLARED_TYPE_BY_TYPE_OPTION: Final = {
    TargetColumnType.INTEGER: ColumnType.INTEGER,
    TargetColumnType.REAL: ColumnType.REAL,
    TargetColumnType.TEXT: ColumnType.TEXT,
    TargetColumnType.BLOB: ColumnType.BLOB,
    TargetColumnType.BOOLEAN: ColumnType.INTEGER,
    TargetColumnType.VECTOR: ColumnType.BLOB,
}
"""Maps each allowed value of the `types` option to the column type that is declared in a new table."""


@make_json_encodable
class Loaded(msgspec.Struct, frozen=True):
    """The result of a successful load. All rows were committed in one transaction.

    Attributes:
        table: The table's name.
        rows: The number of rows that the source had.
        columns: The declared type of each loaded column, by name. A column with values of several types has `""`.
        notes: How raylite read the source, such as where its table starts, and why a column of numbers became text.
        bookmark: The database's bookmark after the load. A session that starts from it sees the rows.
        served_by: The name of the primary that applied the load.
    """

    table: str
    rows: int
    columns: dict[str, str]
    notes: tuple[str, ...]
    bookmark: str
    served_by: str


class TableLoadOptions(msgspec.Struct):
    """The arguments of `Database.load` that say how to read the source. Invalid ones raise `ParameterError`."""

    kind: str | None = None
    types: dict[str, str] = {}
    encoding: str | None = None
    delimiter: str | None = None
    decimal: str | None = None
    header: bool = True
    skip_lines: int | None = None
    quotes: bool | None = None
    key: str | None = None
    sheet: str | None = None
    index: bool | None = None

    def __post_init__(self) -> None:
        for name, kind in self.types.items():
            if not isinstance(kind, str) or kind.upper() not in DECLARED_TYPE_BY_TYPE_OPTION:
                raise ParameterError(
                    f"the type of column {name!r} must be "
                    f"one of {', '.join(DECLARED_TYPE_BY_TYPE_OPTION)}, not {kind!r}"
                )
        check_encoding_name(self.encoding)
        if self.delimiter is not None:
            self.delimiter = _DELIMITER_BY_ALIAS.get(self.delimiter, self.delimiter)
            if len(self.delimiter) != 1 or self.delimiter in '"\r\n\0' or not self.delimiter.isascii():
                raise ParameterError(
                    f"the delimiter must be one ASCII character other than a quote, not {self.delimiter!r}"
                )
        if self.decimal not in (None, ".", ","):
            raise ParameterError(f"the decimal separator must be '.' or ',', not {self.decimal!r}")
        if self.skip_lines is not None and not (isinstance(self.skip_lines, int) and self.skip_lines >= 0):
            raise ParameterError(f"the number of lines to skip must be 0 or more, not {self.skip_lines!r}")
        for option, value in (("key", self.key), ("sheet", self.sheet)):
            if not isinstance(value, str | None):
                raise ParameterError(f"the {option} must be a name, not {value!r}")

    def requested_column_type(self, column: str) -> TargetColumnType | None:
        """Return the type that the caller chose for a column, if any."""
        chosen = (
            kind
            for name, kind in self.types.items()
            if casefold_identifier(name) == casefold_identifier(column)
        )
        return next((TargetColumnType(kind.upper()) for kind in chosen), None)

    def refuse_loss(self, column: str, problem: str, outcome: str, kind: str, advice: str = "") -> None:
        """Raise `ParameterError` for a conversion that loses something, unless the caller chose the column's type.

        `problem` continues a sentence that starts with the column's name. The message offers the type `kind` to
        get `outcome`, such as "round them".
        """
        if self.requested_column_type(column) is None:
            raise ParameterError(
                f"column {quote_for_message(column)} {problem}",
                f"To {outcome}, pass {column_type_option_hint(column, kind)}. {advice}".rstrip(),
            )


def column_type_option_hint(column: str, kind: str) -> str:
    """Format the Python argument and the CLI flag that set a column's type, for use in a message."""
    is_plain = quote_for_message(column)[1:-1] == column
    assignment = f"{column if is_plain else 'COLUMN'}={kind}"
    return f"`types={{{quote_for_message(column)}: {kind!r}}}` or `--type {shlex.quote(assignment)}`"


def quote_for_message(text: str) -> str:
    """Quote a user's text for a message, shortened and with control characters escaped."""
    return (
        repr(text)
        if len(text) <= _MAX_QUOTED_EXCERPT_CHARACTERS
        else f"{text[:_MAX_QUOTED_EXCERPT_CHARACTERS]!r}..."
    )
