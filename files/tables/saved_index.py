"""Load a named pandas index that was saved with Arrow or Parquet data. Skip an unnamed one, as for a data frame.

pandas stores an index as columns, or as a range in the schema's metadata if its values are evenly spaced.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
import pyarrow as pa

from raylite.files.tables.batches import INT64_RANGE, ColumnBatch, ColumnValues
from raylite.files.tables.options import quote_for_message
from raylite.files.tables.target import TargetTable
from raylite.protocol.features.table_load import casefold_identifier

_UNNAMED_INDEX_PATTERN: Final = re.compile(r"__index_level_\d+__")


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

    Attributes:
        user_notes: Messages that tell the user what the load does with the index.
    """

    def __init__(self, schema: pa.Schema, rows: int | None, target: TargetTable) -> None:
        self.user_notes: list[str] = []
        self._unnamed_columns: set[str] = set()
        self._ranges: dict[str, range] = {}
        try:
            levels = msgspec.json.decode((schema.metadata or {}).get(b"pandas", b"{}"), type=_PandasMetadata)
        except (msgspec.DecodeError, UnicodeError):
            self.user_notes.append(
                "The pandas metadata is invalid, so an index that it describes was not loaded."
            )
            return
        for level in levels.index_columns:
            if isinstance(level, _RangeIndex):
                if level.name is not None and casefold_identifier(str(level.name)) not in map(
                    casefold_identifier, schema.names
                ):
                    self._add_range_index(str(level.name), level, rows, target)
            elif (
                _UNNAMED_INDEX_PATTERN.fullmatch(level) and level in schema.names and not target.column(level)
            ):
                self._unnamed_columns.add(level)
                self.user_notes.append(
                    f"Column {quote_for_message(level)} is a pandas index without a name, so it was skipped."
                )

    def add_or_drop_index_columns(self, batches: Iterable[ColumnBatch]) -> Iterator[ColumnBatch]:
        """Yield the batches with a named pandas index added as a column, and with an unnamed index removed."""
        start = 0
        for batch in batches:
            end = start + max((len(one.values) for one in batch.values()), default=0)
            index = {
                name: ColumnValues.from_values(list(keys[start:end])) for name, keys in self._ranges.items()
            }
            yield index | {
                name: column for name, column in batch.items() if name not in self._unnamed_columns
            }
            start = end

    def _add_range_index(self, name: str, level: _RangeIndex, rows: int | None, target: TargetTable) -> None:
        keys = range(level.start, level.stop, level.step or 1)
        fits = rows is not None and not keys[rows:] and len(keys) == rows
        if target.columns and not target.column(name):
            self.user_notes.append(
                f"The pandas index {quote_for_message(name)} was skipped, because the table lacks the column."
            )
        elif fits and level.step and all(one in INT64_RANGE for one in (*keys[:1], *keys[-1:])):
            self._ranges[name] = keys
            self.user_notes.append(
                f"Column {quote_for_message(name)} is the pandas index, which was saved as {keys}."
            )
        else:  # Arrow keeps the metadata when rows are filtered or split
            self.user_notes.append(
                f"The pandas index {quote_for_message(name)} was not loaded. It was "
                f"saved as {keys}, which may not match these "
                "rows. Call `reset_index()` before you save or convert the data frame."
            )
