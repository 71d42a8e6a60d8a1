"""The Ray Data sink of `raylite.write_dataset`. Needs the `data` extra."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
import pandas as pd
from ray.data.block import Block, BlockAccessor
from ray.data.datasource import Datasink, WriteResult

from raylite.client import connecting
from raylite.files.tables.arrow_batches import ArrowToSqliteConverter
from raylite.files.tables.batches import ColumnBatch
from raylite.integrations.ray_data.staging import StagedRowsReceipt, StagingTable


class StagingTableDatasink(Datasink[str]):
    """A Ray datasink that stores the blocks of each write task in a staging table.

    After the write, the driver's instance holds the `StagedRowsReceipt` of each task.
    """

    def __init__(self, database: str, staging: StagingTable) -> None:
        self._database_name = database
        self._table = staging
        self.staged_rows_receipts: list[StagedRowsReceipt] = []

    def get_name(self) -> str:
        """Return the name that Ray's progress bars and dashboard show."""
        return f"raylite {self._database_name}"

    def write(self, blocks: Iterable[Block], ctx: Any) -> str:
        """Store a write task's blocks in the staging table, and return a `StagedRowsReceipt` that identifies them.

        The receipt is JSON text, because Ray Data stores a write task's return value in a block's column.
        """
        source = ArrowToSqliteConverter(self._table.target_table, self._table.load_options)
        batches = (batch for block in blocks for batch in _ray_block_to_column_batches(source, block))
        receipt = self._table.stage_batches(connecting.connect(self._database_name), batches)
        receipt.user_notes.update(source.user_notes)
        return msgspec.json.encode(receipt).decode()

    def on_write_complete(self, write_result: WriteResult[str]) -> None:
        """Save the `StagedRowsReceipt` that each successful write task returned."""
        self.staged_rows_receipts = [
            msgspec.json.decode(one, type=StagedRowsReceipt) for one in write_result.write_returns
        ]


def _ray_block_to_column_batches(source: ArrowToSqliteConverter, block: Block) -> Iterator[ColumnBatch]:
    if isinstance(block, pd.DataFrame):  # Ray's conversion to Arrow would change values of mixed types
        return source.batches_from_pandas(block.reset_index(drop=True))
    # A dataset has no index, although its blocks can have the metadata of pandas.
    table = BlockAccessor.for_block(block).to_arrow().replace_schema_metadata()
    return source.batches_from_arrow_stream(table.schema, [table], None)
