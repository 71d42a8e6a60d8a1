"""The Ray Dataset of a query over many databases. Needs the `data` extra.

The column types are known only after every database has responded. The read tasks therefore store encoded chunks in
Ray's object store. The driver reads only their summaries, and a second step converts each chunk to the common schema.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import msgspec
import pyarrow as pa
import ray.data
from ray.data.block import BlockMetadata
from ray.data.datasource import Datasource, ReadTask

from raylite.client.matching import DatabaseMatch
from raylite.integrations.ray_data.dataset import rows_to_arrow_table
from raylite.integrations.ray_data.fan_out import (
    FanOutQuery,
    decode_rows,
    query_databases,
)
from raylite.integrations.ray_data.partitions import TypedResultColumn
from raylite.integrations.ray_data.schema import FanOutSummary
from raylite.protocol.query import Value


class FanOutSource(Datasource):
    """A Ray datasource that queries many databases, with one read task for each share of them."""

    def __init__(self, fan_out: FanOutQuery, shares: Sequence[Sequence[DatabaseMatch]]) -> None:
        super().__init__()  # type: ignore[no-untyped-call] # Ray leaves it untyped
        self._query = fan_out
        self._shares = shares

    def get_name(self) -> str:
        """Return the name that Ray's progress bars and dashboard show."""
        return f"raylite {self._query.database_name_pattern}"

    def estimate_inmemory_data_size(self) -> int | None:
        """Return None, because the size is unknown."""
        return None

    def get_read_tasks(self, parallelism: int, *_: Any, **__: Any) -> list[ReadTask]:
        """Return one Ray read task for each share of the databases."""
        metadata = BlockMetadata(num_rows=None, size_bytes=None, input_files=None, exec_stats=None)
        return [ReadTask(partial(read_result_chunks, self._query, one), metadata) for one in self._shares]


def execute(
    fan_out: FanOutQuery, shares: Sequence[Sequence[DatabaseMatch]], options: dict[str, Any]
) -> tuple[ray.data.Dataset, FanOutSummary]:
    """Run the query on all shares of databases as Ray tasks.

    Return a materialized dataset of encoded result chunks, and the merged summary of all databases.
    """
    source = FanOutSource(fan_out, shares)
    chunks: ray.data.Dataset = ray.data.read_datasource(
        source, override_num_blocks=len(shares), **options
    ).materialize()
    summary = FanOutSummary()
    for row in _map_arrow_blocks(chunks, _select_fan_out_summary_column, options).iter_rows():
        summary.merge(msgspec.msgpack.decode(row["summary"], type=FanOutSummary))
    return chunks, summary


def result_chunks_to_row_dataset(
    chunks: ray.data.Dataset, columns: tuple[TypedResultColumn, ...], rows: int, options: dict[str, Any]
) -> ray.data.Dataset:
    """Convert a dataset of encoded result chunks to a dataset of rows with the given columns and types."""
    if not rows:  # a dataset without blocks would have no schema
        empty: ray.data.Dataset = ray.data.from_arrow(
            rows_to_arrow_table(columns, [one.name for one in columns], [])
        )
        return empty
    return _map_arrow_blocks(chunks, partial(result_chunks_to_arrow_tables, columns), options)


def read_result_chunks(fan_out: FanOutQuery, matches: Sequence[DatabaseMatch]) -> Iterator[pa.Table]:
    """Query one share of databases, and yield each encoded result chunk as a one-row Arrow table."""
    for chunk in query_databases(fan_out, matches):
        arrays = [pa.array([one], pa.large_binary()) for one in (chunk.encoded_summary, chunk.encoded_rows)]
        yield pa.Table.from_arrays(arrays, ["summary", "pieces"])


def result_chunks_to_arrow_tables(
    columns: tuple[TypedResultColumn, ...], chunks: pa.Table
) -> Iterator[pa.Table]:
    """Decode each result chunk to an Arrow table.

    A column that a database did not return is NULL in that database's rows.
    """
    for encoded in chunks["pieces"]:
        rows: list[list[Value]] = []
        for piece in decode_rows(encoded.as_py()):
            positions = {name: index for index, name in enumerate(piece.columns)}
            order = [positions.get(one.name) for one in columns[1:]]
            rows += [
                [piece.database_name, *[None if at is None else row[at] for at in order]]
                for row in piece.rows
            ]
        if rows:
            yield rows_to_arrow_table(columns, [one.name for one in columns], rows)


def _select_fan_out_summary_column(chunks: pa.Table) -> pa.Table:
    return chunks.select(["summary"])


def _map_arrow_blocks(chunks: ray.data.Dataset, convert: Any, options: dict[str, Any]) -> ray.data.Dataset:
    mapped: ray.data.Dataset = chunks.map_batches(
        convert, batch_size=None, batch_format="pyarrow", num_cpus=options.get("num_cpus")
    )
    return mapped
