"""Load a named pandas index that was saved with Arrow or Parquet data. Skip an unnamed one, as for a data frame.

pandas stores an index as columns, or as a range in the schema's metadata if its values are evenly spaced.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
import pyarrow as pa

from raylite.policies.features.table_load import fold
from raylite.router.features.files.tables.batches import INT64_RANGE, ColumnBatch, ColumnValues
from raylite.router.features.files.tables.options import excerpt
from raylite.router.features.files.tables.target import TargetTable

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
        notes: What is done with the index.
    """

    def __init__(self, schema: pa.Schema, rows: int | None, target: TargetTable) -> None:
        self.notes: list[str] = []
        self._skipped_columns: set[str] = set()
        self._ranges: dict[str, range] = {}
        try:
            levels = msgspec.json.decode((schema.metadata or {}).get(b"pandas", b"{}"), type=_PandasMetadata)
        except (msgspec.DecodeError, UnicodeError):
            self.notes.append("The pandas metadata is invalid, so an index that it describes was not loaded.")
            return
        for level in levels.index_columns:
            if isinstance(level, _RangeIndex):
                if level.name is not None and fold(str(level.name)) not in map(fold, schema.names):
                    self._add_range(str(level.name), level, rows, target)
            elif (
                _UNNAMED_INDEX_PATTERN.fullmatch(level) and level in schema.names and not target.column(level)
            ):
                self._skipped_columns.add(level)
                self.notes.append(
                    f"Column {excerpt(level)} is a pandas index without a name, so it was skipped."
                )

    def applied(self, batches: Iterable[ColumnBatch]) -> Iterator[ColumnBatch]:
        """Yield the batches with a named pandas index added as a column, and with an unnamed index removed."""
        start = 0
        for batch in batches:
            end = start + max((len(one.values) for one in batch.values()), default=0)
            index = {name: ColumnValues.of(list(keys[start:end])) for name, keys in self._ranges.items()}
            yield index | {
                name: column for name, column in batch.items() if name not in self._skipped_columns
            }
            start = end

    def _add_range(self, name: str, level: _RangeIndex, rows: int | None, target: TargetTable) -> None:
        keys = range(level.start, level.stop, level.step or 1)
        fits = rows is not None and not keys[rows:] and len(keys) == rows
        if target.columns and not target.column(name):
            self.notes.append(
                f"The pandas index {excerpt(name)} was skipped, because the table lacks the column."
            )
        elif fits and level.step and all(one in INT64_RANGE for one in (*keys[:1], *keys[-1:])):
            self._ranges[name] = keys
            self.notes.append(f"Column {excerpt(name)} is the pandas index, which was saved as {keys}.")
        else:  # Arrow keeps the metadata when rows are filtered or split
            self.notes.append(
                f"The pandas index {excerpt(name)} was not loaded. It was saved as {keys}, which may not match these "
                "rows. Call `reset_index()` before you save or convert the data frame."
            )
