"""Read a Parquet file as batches, in memory that does not depend on how well the file compresses."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.parquet

from raylite.files.tables.arrow_batches import ArrowToSqliteConverter, arrow_compute, normalize_time_text
from raylite.files.tables.arrow_sizes import (
    decoded_size_bytes,
    largest_value_bytes,
    leaf_arrays,
    rows_per_batch,
)
from raylite.files.tables.batches import ColumnBatch
from raylite.files.tables.options import quote_for_message
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, ParameterError

_READ_BUFFER_BYTES: Final = 64 << 10
_MAX_DECODED_BYTES_PER_READ: Final = 16 << 20
"""The size limit for the rows of one read, assuming that each row has the largest values of its row group."""
_VALUE_SIZE_SAMPLE_ROWS: Final = 256
_BYTES_PER_NUMERIC_VALUE: Final = 8
_PAGE_OVERHEAD_BYTES_PER_VALUE: Final = 5
"""An upper bound on the bytes that the length of a text value and its null flag take in a Parquet page."""


class _RowGroupDecodedSize(NamedTuple):
    """Lower and upper estimates of a Parquet row group's decoded size, from its metadata and dictionaries."""

    min_bytes: int
    max_bytes: int
    highly_compressed_columns: list[str]
    """The columns whose decoded values may be much larger than their stored pages, because values repeat."""


class ParquetBatchReader:
    """Reads a Parquet file as batches of rows to load into a table.

    `name` is the file's name in messages. The progress callback `advance` receives the fraction that
    was read, and may raise to stop the load.
    """

    _file: pa.NativeFile
    _metadata: Any = None
    _row_count: int

    def __init__(
        self, path: Path, name: str, source: ArrowToSqliteConverter, advance: Callable[[float], None]
    ) -> None:
        self._path = path
        self._file_name = name
        self._arrow_converter = source
        self._on_progress = advance

    def read_batches(self) -> Iterator[ColumnBatch]:
        """Yield the rows. Raise `ParameterError` if the file is corrupt, and `LimitExceeded` if it is too large."""
        try:
            with pa.OSFile(str(self._path), "rb") as self._file:
                reader = self._open_reader()
                self._metadata = reader.metadata
                # Some writers leave the file's own count of rows at 0.
                self._row_count = sum(
                    self._metadata.row_group(at).num_rows for at in range(reader.num_row_groups)
                )
                yield from self._arrow_converter.batches_from_arrow_stream(
                    reader.schema_arrow, self._read_arrow_record_batches(reader), self._row_count
                )
        except (pa.ArrowException, OSError, UnicodeError) as error:
            reason = " ".join(str(error).split())[:200]
            raise ParameterError(f"cannot read {self._file_name} as a Parquet file: {reason!r}") from error

    def _open_reader(self, int96_unit: str = "us", read_dictionary: Any = None) -> Any:
        """Open a PyArrow reader for the file, which reads legacy INT96 timestamps in the unit `int96_unit`.

        With "ns", timestamps outside the years 1677 to 2262 overflow. The columns in `read_dictionary` stay
        dictionary-encoded.
        """
        return pyarrow.parquet.ParquetFile(
            self._file, metadata=self._metadata, buffer_size=_READ_BUFFER_BYTES, pre_buffer=False,
            page_checksum_verification=True, coerce_int96_timestamp_unit=int96_unit, read_dictionary=read_dictionary,
        )  # fmt: skip

    def _read_arrow_record_batches(self, reader: Any) -> Iterator[pa.RecordBatch]:
        groups = [self._estimate_row_group_size(number) for number in range(self._metadata.num_row_groups)]
        self._check_decoded_size_limit(groups, len(reader.schema_arrow))
        int96 = self._int96_timestamp_columns(reader.schema_arrow)
        done = 0
        is_from_arrow = (self._metadata.created_by or "").startswith("parquet-cpp")
        for number, group in enumerate(groups):
            stored = self._metadata.row_group(number)
            step = rows_per_batch(stored.num_rows, stored.num_columns, stored.total_byte_size)
            step = max(1, min(step, _MAX_DECODED_BYTES_PER_READ * stored.num_rows // max(1, group.max_bytes)))
            wrapped = (
                _read_row_group(self._open_reader("ns"), number, step, int96)
                if int96
                else itertools.repeat(None)
            )
            for batch, finer in zip(_read_row_group(reader, number, step), wrapped, strict=False):
                if finer is None:
                    yield batch
                else:
                    yield _restore_int96_nanoseconds(batch, finer.select(int96), is_from_arrow=is_from_arrow)
                done += batch.num_rows
                self._on_progress(done / max(done, self._row_count, 1))
        if done != self._row_count:
            raise ParameterError(
                f"{self._file_name} is damaged: it has {done:,} rows, but its metadata says {self._row_count:,}"
            )

    def _int96_timestamp_columns(self, schema: pa.Schema) -> list[str]:
        """Return the names of the top-level columns that use Parquet's legacy INT96 timestamp type."""
        paths = [one.path for one in self._metadata.schema if one.physical_type == "INT96"]
        plain = [one.name for one in schema if pa.types.is_timestamp(one.type) and one.name in paths]
        for path in paths:
            if path not in plain:
                column = max(
                    (one for one in schema.names if f"{path}.".startswith(f"{one}.")), key=len, default=path
                )
                self._arrow_converter.load_options.refuse_loss(
                    column,
                    "has nested INT96 timestamps, whose nanoseconds cannot be read",
                    "keep microseconds",
                    "TEXT",
                )
        return plain

    def _estimate_row_group_size(self, number: int) -> _RowGroupDecodedSize:
        self._on_progress(0)
        stored = self._metadata.row_group(number)
        chunks = [stored.column(at) for at in range(stored.num_columns)]
        least = 0
        for chunk in chunks:
            if chunk.physical_type == "BYTE_ARRAY" and not chunk.has_dictionary_page:
                size = max(
                    0, chunk.total_uncompressed_size - _PAGE_OVERHEAD_BYTES_PER_VALUE * chunk.num_values
                )
                if stored.num_rows and (average := size // stored.num_rows) > limits.VALUE_BYTES:
                    what = f"a value in column {quote_for_message(chunk.path_in_schema)} of {self._file_name}"
                    advice = "Store large values outside the database."
                    raise LimitExceeded(what, average, limits.VALUE_BYTES, "bytes", advice)
                least += size
        most = 0
        repetitive = []
        reader = self._open_reader_keeping_dictionaries(number)
        for at, chunk in enumerate(chunks):
            width = (
                _sample_largest_value_bytes(reader, number, chunk) or self._metadata.schema.column(at).length
            )
            size = chunk.num_values * max(width, _BYTES_PER_NUMERIC_VALUE)
            most += max(size, chunk.total_uncompressed_size)
            if (
                _is_dictionary_encoded(chunk)
                and size > _BYTES_PER_NUMERIC_VALUE * chunk.total_uncompressed_size
            ):
                repetitive.append(chunk.path_in_schema)
        return _RowGroupDecodedSize(least, most, repetitive)

    def _open_reader_keeping_dictionaries(self, number: int) -> Any:
        """Open a reader that does not decode the dictionary-encoded text and binary columns of row group `number`."""
        stored = self._metadata.row_group(number)
        columns = [at for at in range(stored.num_columns) if _is_dictionary_encoded(stored.column(at))]
        return self._open_reader(read_dictionary=columns)

    def _check_decoded_size_limit(self, groups: list[_RowGroupDecodedSize], columns: int) -> None:
        """Refuse a file that is too large to load, before its rows fill the temporary disk."""
        least = self._row_count * columns + sum(one.min_bytes for one in groups)
        may_exceed = sum(one.max_bytes for one in groups) > limits.TRANSFER_BYTES
        counted = (
            sum(map(decoded_size_bytes, batch.columns))
            for number, group in enumerate(groups)
            if may_exceed and group.highly_compressed_columns
            for batch in _read_row_group(
                self._open_reader_keeping_dictionaries(number),
                number,
                limits.MAX_VALUES_PER_TABLE_LOAD_CHUNK,
                group.highly_compressed_columns,
            )
        )
        for size in itertools.accumulate(counted, initial=least):
            self._on_progress(0)
            if size > limits.TRANSFER_BYTES:
                advice = "Load the data in several parts."
                raise LimitExceeded(
                    f"the data in {self._file_name}", size, limits.TRANSFER_BYTES, "bytes", advice
                )


def _read_row_group(reader: Any, group: int, rows: int, columns: list[str] | None = None) -> Iterator[Any]:
    yield from (reader.iter_batches(rows, row_groups=[group], columns=columns, use_threads=False))


def _sample_largest_value_bytes(reader: Any, group: int, chunk: Any) -> int:
    """Estimate the size in bytes of the largest text or binary value in a Parquet column chunk.

    Measure the chunk's dictionary if it has one, and otherwise its first values. Return 0 for other types.
    """
    if chunk.physical_type != "BYTE_ARRAY" or _has_only_nulls(chunk):
        return 0
    for rows, reads in ((1, 1), (_VALUE_SIZE_SAMPLE_ROWS, None)):  # the first rows may be empty
        for batch in itertools.islice(_read_row_group(reader, group, rows, [chunk.path_in_schema]), reads):
            if width := max(
                (largest_value_bytes(leaf) for one in batch.columns for leaf in leaf_arrays(one)), default=0
            ):
                return width
    return 0


def _has_only_nulls(chunk: Any) -> bool:
    return bool(chunk.is_stats_set and chunk.statistics.null_count == chunk.num_values)


def _is_dictionary_encoded(chunk: Any) -> bool:
    """Return whether a Parquet column chunk has text or bytes that Arrow can read as a dictionary array."""
    encodings = " ".join(chunk.encodings)
    return chunk.physical_type == "BYTE_ARRAY" and "DICTIONARY" in encodings and "DELTA" not in encodings


def _restore_int96_nanoseconds(batch: Any, wrapped: Any, *, is_from_arrow: bool) -> Any:
    """Return the batch with nanosecond digits added to its INT96 timestamps, which were read in microseconds.

    `wrapped` has the same columns read in nanoseconds, which overflow modulo 2^64. A column that gains
    digits becomes text. `is_from_arrow` says whether Arrow wrote the file.
    """
    for name in wrapped.schema.names:
        micros = batch[name].cast(pa.timestamp("us")).view(pa.int64())
        nanos = wrapped[name].view(pa.int64())
        rest = arrow_compute.subtract(nanos, arrow_compute.multiply(micros, 1000))
        if not arrow_compute.max(rest).as_py():
            continue
        if is_from_arrow:
            micros = _correct_pre_1970_timestamps(micros, rest)
            rest = arrow_compute.subtract(nanos, arrow_compute.multiply(micros, 1000))
        digits = arrow_compute.utf8_lpad(rest.cast(pa.string()), 3, "0")
        text = arrow_compute.binary_join_element_wise(
            micros.view(pa.timestamp("us")).cast(pa.string()), digits, ""
        )
        batch = batch.set_column(batch.schema.get_field_index(name), name, normalize_time_text(name, text))
    return batch


def _correct_pre_1970_timestamps(micros: Any, rest: Any) -> Any:
    """Correct the timestamps before 1970 that older versions of Arrow wrote with a negative time of day.

    Such timestamps are read 2^64 nanoseconds too late. They can be recognized because they have nanosecond digits
    in years that Arrow's nanosecond timestamps cannot represent.
    """
    whole, fraction = divmod(1 << 64, 1000)
    is_far = arrow_compute.greater(arrow_compute.abs(micros), whole // 2)
    is_suspect = arrow_compute.and_(is_far, arrow_compute.less_equal(micros, whole))
    is_certain = arrow_compute.and_(is_suspect, arrow_compute.not_equal(rest, 0))
    if not arrow_compute.any(is_certain).as_py():
        return micros
    is_shifted = arrow_compute.or_(
        is_certain, arrow_compute.and_(is_suspect, arrow_compute.greater(micros, 0))
    )
    shift = arrow_compute.if_else(arrow_compute.less(rest, fraction), whole + 1, whole)
    return arrow_compute.if_else(is_shifted, arrow_compute.subtract(micros, shift), micros)
