"""Builds the Ray Dataset for a `PartitionedReadPlan`, with one task that reads each partition in its assigned region.

Needs the `data` extra.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Final

import pyarrow as pa
import ray.data
from ray.data.block import BlockMetadata
from ray.data.datasource import Datasource, ReadTask

from raylite.client import connecting
from raylite.integrations.ray_data.partitions import (
    ColumnKind,
    PartitionedReadPlan,
    PartitionQuery,
    TypedResultColumn,
    read_partition,
)
from raylite.protocol.query import Value

_ARROW_TYPE_BY_COLUMN_KIND: Final[dict[ColumnKind, Any]] = {
    ColumnKind.NULL: pa.null(),
    ColumnKind.INTEGER: pa.int64(),
    ColumnKind.REAL: pa.float64(),
    ColumnKind.TEXT: pa.string(),
    ColumnKind.BLOB: pa.binary(),
}


class ReadPlanDatasource(Datasource):
    """A Ray datasource with one read task for each partition of a `PartitionedReadPlan`.

    It ignores the parallelism that Ray requests.
    """

    def __init__(self, plan: PartitionedReadPlan) -> None:
        super().__init__()  # type: ignore[no-untyped-call] # Ray leaves it untyped
        self._plan = plan

    def get_name(self) -> str:
        """Return the name that Ray's progress bars and dashboard show."""
        return f"raylite {self._plan.database_name}"

    def estimate_inmemory_data_size(self) -> int | None:
        """Return None, because the size is unknown."""
        return None

    def get_read_tasks(self, parallelism: int, *_: Any, **__: Any) -> list[ReadTask]:
        """Return one Ray read task for each partition of the `PartitionedReadPlan`."""
        return [self._build_read_task(part) for part in self._plan.partitions]

    def _build_read_task(self, part: PartitionQuery) -> ReadTask:
        metadata = BlockMetadata(num_rows=None, size_bytes=None, input_files=None, exec_stats=None)
        return ReadTask(partial(_read_partition_as_arrow_tables, self._plan, part), metadata)


def dataset_from_read_plan(plan: PartitionedReadPlan, options: dict[str, Any]) -> ray.data.Dataset:
    """Return a Ray Dataset that reads the partitions of a `PartitionedReadPlan`.

    `options` are passed to `ray.data.read_datasource`.
    """
    made: ray.data.Dataset = ray.data.read_datasource(  # pyright: ignore[reportUnknownMemberType]
        ReadPlanDatasource(plan), override_num_blocks=len(plan.partitions), **options
    )
    return made


def rows_to_arrow_table(
    columns: tuple[TypedResultColumn, ...] | None, names: Sequence[Value], rows: Sequence[Sequence[Value]]
) -> pa.Table:
    """Convert rows to an Arrow table with the types of `columns`, or with inferred types if that is None."""
    found: Iterable[Any] = ([row[at] for row in rows] for at in range(len(names)))
    types = (
        [None] * len(names) if columns is None else [_ARROW_TYPE_BY_COLUMN_KIND[one.kind] for one in columns]
    )
    arrays = [pa.array(values, kind) for values, kind in zip(found, types, strict=True)]
    return pa.Table.from_arrays(arrays, [str(one) for one in names])


def _read_partition_as_arrow_tables(plan: PartitionedReadPlan, part: PartitionQuery) -> Iterable[pa.Table]:
    names, *rows = read_partition(
        plan, part, connecting.connect(plan.database_name, region=part.region or None)
    )
    return [rows_to_arrow_table(plan.columns, names, rows)]
