"""`raylite.write_dataset`: write a Ray Dataset to a table, with each row exactly once."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raylite.client import lifecycle
from raylite.client.connecting import connect_in_cluster
from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.sync import Database
from raylite.files.tables.options import Loaded, TableLoadOptions
from raylite.integrations.ray_data.staging import StagingTable
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.errors.extras import require_extra

if TYPE_CHECKING:
    import ray.data


def write_dataset(
    dataset: ray.data.Dataset,
    database: str | Database,
    table: str,
    *,
    types: Mapping[str, str] | None = None,
    timeout: float | None = None,
    **options: Any,
) -> Loaded:
    """Write a Ray Dataset to a table in one transaction. Each row is written once, even if Ray retries tasks.

    This function needs raylite's `data` extra. The table is created if it does not exist, and otherwise the rows are
    appended. Values are converted as by `Database.load`. The order of the rows is not defined.

    The tasks store their rows in a staging table in the same database, so every row is replicated twice. Other writes
    wait only during the final transaction.

    Args:
        dataset: The rows to write.
        database: The database, or its name.
        table: The table's name.
        types: The types of some columns. See `Database.load`.
        timeout: The time limit for the final transaction, in seconds. The default is 3,600.
        **options: Keyword arguments for `Dataset.write_datasink`, such as `concurrency` or `ray_remote_args`.

    Returns:
        The number of rows, the columns and the bookmark.

    Raises:
        ParameterError: A column cannot be stored in SQLite, or the table lacks it.
        ConstraintError: A row violates a constraint. No row was written.
        NotAllowed: Ray Data's checkpointing is enabled, or this process uses `raylite.local()`.
        OutcomeUnknown: Either all rows or none were written, and the database did not respond in time to say which.

    Example:
        ```python
        import ray.data

        raylite.init()  # or Ray Data would start a Ray cluster of its own
        assert raylite.write_dataset(ray.data.range(1000), "shop", "numbers").rows == 1000
        ```
    """
    require_extra("`raylite.write_dataset`", "data", "pyarrow", "pandas")
    if (
        lifecycle.uses_in_process_system()
    ):  # a task would find no system in its Ray cluster, and would start one
        raise NotAllowed(
            "`write_dataset` with `raylite.local()`",
            "Ray tasks cannot reach a local system. Omit `raylite.local()`, or use `Database.load`.",
        )
    import ray.data  # noqa: PLC0415 - Ray Data takes a second to import, and is an extra

    from raylite.integrations.ray_data.datasink import StagingTableDatasink  # noqa: PLC0415

    if not isinstance(dataset, ray.data.Dataset):
        raise ParameterError(
            f"the dataset must be a Ray Dataset, not {type(dataset).__name__}",
            "Use `Database.load` for files, data frames and Arrow data.",
        )
    if dataset.context.checkpoint_config is not None:
        raise NotAllowed(
            "`write_dataset` with Ray Data's checkpointing",
            "A restarted job would skip rows that were staged but never committed. Unset `checkpoint_config`.",
        )
    reading = TableLoadOptions(types=dict(types or {}))
    handle = connect_in_cluster(database, "`write_dataset`")
    config = handle._inner._executor.config
    seconds = resolve_timeout_seconds(timeout, config.max_query_seconds, config)
    staging = StagingTable(handle, table, reading)
    try:
        sink = StagingTableDatasink(handle.name, staging)
        dataset.write_datasink(sink, **options)
        return staging.commit_to_target_table(handle, sink.staged_rows_receipts, seconds)
    finally:
        staging.drop(handle)
