"""`raylite.read_sql`: a query's result as a Ray Dataset, read in parallel from several replicas at one bookmark."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from raylite.client.connecting import connect_in_cluster
from raylite.client.execution.conversion import Bindable
from raylite.client.execution.parameters import to_sqlite_values
from raylite.client.sync import Database
from raylite.integrations.ray_data.partitions import plan_partitioned_read
from raylite.protocol.errors.extras import require_extra

if TYPE_CHECKING:
    import ray.data


def read_sql(
    sql: str,
    database: str | Database,
    *,
    params: Sequence[Bindable] = (),
    parallelism: int = 1,
    column: str = "",
    regions: Sequence[str] = (),
    **options: Any,
) -> ray.data.Dataset:
    """Read the result of a query into a Ray Dataset, optionally in parallel from several replicas.

    This function needs raylite's `data` extra. The dataset includes every write acknowledged before
    the call. Each block of the dataset is limited to 1,000,000 rows and 256 MiB.

    If `parallelism` is above 1, all blocks are read at the same bookmark, which needs cold storage. The primary first
    scans the whole result to find the column types and ranges. The query must be deterministic, because it runs
    separately for each block.

    Args:
        sql: A `SELECT` statement.
        database: The database's name, or a handle for it.
        params: The values for the statement's parameters.
        parallelism: The maximum number of blocks, from 1 to 10,000.
        column: The numeric column whose range is divided into equal intervals, one for each block. The default is the
            first numeric column of the result.
        regions: The regions to read from, which are assigned to the blocks in rotation. The default is all regions
            that have a replica, or the nearest replica if `parallelism` is 1.
        **options: Keyword arguments for `ray.data.read_datasource`, such as `num_cpus`.

    Raises:
        ParameterError: `parallelism` is out of range, no column is suitable for partitioning, or a column of a
            partitioned result has values of mixed types.
        NotAllowed: `parallelism` is above 1, and cold storage is disabled.
        Error: The query failed. See `Statement.all`.

    Example:
        ```python
        orders = raylite.read_sql("SELECT * FROM orders", "shop", parallelism=4, column="id")
        print(orders.sum("qty"))
        ```
    """
    require_extra("`raylite.read_sql`", "data", "pyarrow", "pandas")
    from raylite.integrations.ray_data.dataset import dataset_from_read_plan  # noqa: PLC0415 - Ray Data takes a second, and is an extra

    handle = connect_in_cluster(database, "`read_sql`")
    if not regions and parallelism > 1:
        info = handle.info()
        regions = info.replicas or (info.region,)
    return dataset_from_read_plan(
        plan_partitioned_read(handle, sql, to_sqlite_values(params), parallelism, column, regions), options
    )
