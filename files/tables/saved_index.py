"""Load a pandas index that was saved with Arrow or Parquet data, by the rules for a data frame's index.

pandas stores an index as columns, or as a range in the schema's metadata if its values are evenly spaced.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec
import pyarrow as pa

from raylite.files.tables.batches import INT64_RANGE, ColumnBatch, ColumnValues
from raylite.files.tables.options import quote_for_message
from raylite.files.tables.target import TargetTable
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.table_load import casefold_identifier

_UNNAMED_INDEX_PATTERN: Final = re.compile(r"__index_level_\d+__")
_NO_INDEX_ADVICE: Final = "To leave the index out, pass `index=False` or `--no-index`."


class _RangeIndex(msgspec.Struct):
    name: str | int | None
    start: int
    stop: int
    step: int


class _PandasMetadata(msgspec.Struct):
    index_columns: list[str | _RangeIndex] = []


class SavedPandasIndex:
    """The pandas index that is described in the schema of Arrow or Parquet data.

    `rows` is the source's length, or None if that is unknown or the source is only a part of the data frame.
    `option` is the `index` argument of the load.
    """

    def __init__(
        self, schema: pa.Schema, rows: int | None, target: TargetTable, *, option: bool | None
    ) -> None:
        self._new_names: dict[str, str | None] = {}
        self._ranges: dict[str, range] = {}
        try:
            metadata = msgspec.json.decode(
                (schema.metadata or {}).get(b"pandas", b"{}"), type=_PandasMetadata
            )
        except (msgspec.DecodeError, UnicodeError):
            if option is not False:
                raise ParameterError(
                    "the pandas metadata is invalid, so an index that it describes cannot be loaded",
                    _NO_INDEX_ADVICE,
                ) from None
            return
        levels = metadata.index_columns
        is_row_number = len(levels) == 1 and _is_row_number(levels[0], schema)
        is_wanted = not is_row_number if option is None else option
        for at, level in enumerate(levels):
            if isinstance(level, str):
                if level not in schema.names or (option is not False and target.column(level)):
                    continue
                label = None if _UNNAMED_INDEX_PATTERN.fullmatch(level) else level
                others = [one for one in schema.names if one != level]
                self._new_names[level] = (
                    name_index_column(label, at, len(levels), others, target) if is_wanted else None
                )
            elif is_wanted and (
                level.name is None
                or casefold_identifier(str(level.name)) not in map(casefold_identifier, schema.names)
            ):
                name = name_index_column(level.name, at, len(levels), schema.names, target)
                self._ranges[name] = _keys(name, level, rows)

    def drops(self, name: str) -> bool:
        """Return whether a column of the source is a level of an index that is not wanted."""
        return self._new_names.get(name, name) is None

    def name_index_columns(self, batches: Iterable[ColumnBatch]) -> Iterator[ColumnBatch]:
        """Yield the batches with a wanted index as named columns. They must lack the columns that it `drops`."""
        start = 0
        for batch in batches:
            end = start + max((len(one.values) for one in batch.values()), default=0)
            index = {
                name: ColumnValues.from_values(list(keys[start:end])) for name, keys in self._ranges.items()
            }
            yield index | {self._new_names.get(name) or name: column for name, column in batch.items()}
            start = end


def name_index_column(
    label: object, level: int, levels: int, others: Sequence[str], target: TargetTable
) -> str:
    """Return the column for a level of a pandas index. One without a label is named as `reset_index` would name it.

    Raise `ParameterError` if the source's other columns have that name, or the table lacks it.
    """
    unnamed = "index" if levels == 1 and "index" not in others else f"level_{level}"
    name = unnamed if label is None else str(label)
    if name in others:
        problem = f"another column is named {quote_for_message(name)}"
    elif target.columns and not target.column(name):
        problem = f"table {quote_for_message(target.table_name)} has no column {quote_for_message(name)}"
    else:
        return name
    raise ParameterError(f"cannot load the pandas index, because {problem}", _NO_INDEX_ADVICE)


def _is_row_number(level: str | _RangeIndex, schema: pa.Schema) -> bool:
    """Return whether an index consists of integers and has no name."""
    if isinstance(level, _RangeIndex):
        return level.name is None
    is_unnamed = level in schema.names and _UNNAMED_INDEX_PATTERN.fullmatch(level) is not None
    return is_unnamed and pa.types.is_integer(schema.field(level).type)


def _keys(name: str, level: _RangeIndex, rows: int | None) -> range:
    keys = range(level.start, level.stop, level.step or 1)
    fits = rows is not None and not keys[rows:] and len(keys) == rows
    if fits and level.step and all(one in INT64_RANGE for one in (*keys[:1], *keys[-1:])):
        return keys
    # Arrow keeps the metadata when rows are filtered or split.
    raise ParameterError(
        f"the pandas index {quote_for_message(name)} was saved as {keys}, which may not match these rows",
        f"Call `reset_index()` before you save or convert the data frame. {_NO_INDEX_ADVICE}",
    )
