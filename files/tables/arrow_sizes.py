"""Split Arrow data by the size that its values have once they are decoded.

A dictionary, a run or a view stores a repeated value once, so `nbytes` can be a tiny fraction of that size.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import numpy as np
import pyarrow as pa

from raylite.protocol import limits

PLAIN_TYPE_BY_ARROW_VIEW_TYPE: Final = {
    pa.string_view(): pa.large_string(),
    pa.binary_view(): pa.large_binary(),
}
"""Maps each Arrow view type, which few compute functions support, to an equivalent type that they do support."""
_VARIABLE_LENGTH_TYPES: Final = (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())
_ARROW_VIEW_SIZE_IN_UINT32S: Final = 4


def rows_per_batch(rows: int, columns: int, size_bytes: int) -> int:
    """Return how many rows fit in one upload chunk, whose bytes and number of values are both limited.

    `rows`, `columns` and `size_bytes` are the row count, column count and total size of the data to split.
    """
    by_size = limits.TABLE_LOAD_CHUNK_BYTES * rows // max(1, size_bytes)
    return max(1, min(limits.MAX_VALUES_PER_TABLE_LOAD_CHUNK // max(1, columns), by_size))


def split_into_size_limited_slices(data: pa.RecordBatch | pa.Table) -> Iterator[pa.RecordBatch | pa.Table]:
    """Split Arrow data into slices that fit the size limits of a load chunk, and yield at least one slice."""
    step = limits.MAX_VALUES_PER_TABLE_LOAD_CHUNK // max(1, data.num_columns)
    for start in range(0, max(1, data.num_rows), step):
        part = data.slice(start, step)
        fitting = rows_per_batch(
            part.num_rows, part.num_columns, sum(map(decoded_size_bytes, part.columns)) // 2
        )
        if fitting >= part.num_rows:
            yield part
        else:  # the large values may all be in one of the slices, so each is measured again
            for offset in range(0, part.num_rows, -(-fitting // 2)):
                yield from split_into_size_limited_slices(part.slice(offset, -(-fitting // 2)))


def decoded_size_bytes(column: Any) -> int:
    """Return the approximate size in bytes of an Arrow array's values, once repeated values are expanded."""
    return sum(int(_value_sizes_bytes(one).sum()) for one in leaf_arrays(column))


def largest_value_bytes(leaf: Any) -> int:
    """Return the size in bytes of the largest value in a non-nested Arrow array.

    For a dictionary-encoded array, all values of its dictionary count.
    """
    return int(
        _value_sizes_bytes(leaf.dictionary if pa.types.is_dictionary(leaf.type) else leaf).max(initial=0)
    )


def leaf_arrays(column: Any) -> Iterator[Any]:
    """Yield the innermost arrays of a nested array."""
    if isinstance(column, pa.ChunkedArray):
        children = column.chunks
    elif isinstance(column, pa.ExtensionArray):
        children = [column.storage]
    elif isinstance(column, pa.StructArray):
        children = [column.field(at) for at in range(column.type.num_fields)]
    elif isinstance(column, pa.MapArray):  # it cannot be flattened
        children = [column.values[column.offsets[0].as_py() : column.offsets[-1].as_py()]]
    elif hasattr(column, "flatten"):
        children = [column.flatten()]
    else:
        yield column
        return
    for child in children:
        yield from leaf_arrays(child)


def _value_sizes_bytes(array: Any) -> Any:
    """Return a NumPy array with the size in bytes of each value in an Arrow array."""
    kind = array.type
    count = len(array)
    if not count:
        return np.zeros(0, np.int64)
    if pa.types.is_dictionary(kind):
        sizes = _value_sizes_bytes(array.dictionary)
        return sizes[array.indices.drop_null().to_numpy()]
    if pa.types.is_run_end_encoded(kind):
        runs = np.searchsorted(array.run_ends.to_numpy(), np.arange(count) + array.offset, side="right")
        return _value_sizes_bytes(array.values[int(runs[0]) : int(runs[-1]) + 1])[runs - runs[0]]
    if kind in PLAIN_TYPE_BY_ARROW_VIEW_TYPE:  # a view starts with its value's length
        words = np.frombuffer(
            array.buffers()[1], np.uint32, (array.offset + count) * _ARROW_VIEW_SIZE_IN_UINT32S
        )
        return words[array.offset * _ARROW_VIEW_SIZE_IN_UINT32S :: _ARROW_VIEW_SIZE_IN_UINT32S]
    if kind in _VARIABLE_LENGTH_TYPES:
        word = np.int64 if kind in (pa.large_string(), pa.large_binary()) else np.int32
        return np.diff(np.frombuffer(array.buffers()[1], word, array.offset + count + 1)[array.offset :])
    return np.broadcast_to(max(1, array.nbytes // count), count)
