"""The final transaction of `write_dataset`, on the engine alone."""

from contextlib import closing

import msgspec
import pytest
from tests.unit.loading import Loading

from raylite.actors.features.files.load_state import FileLoadState
from raylite.files.tables.upload import append_table_metadata_trailer
from raylite.protocol.errors import ConstraintError
from raylite.protocol.features.table_load import (
    STAGING_TABLE_COLUMNS_SQL,
    BulkLoadTarget,
    RowChunk,
    StagingTableRowChunks,
)
from raylite.protocol.features.transfer import TransferFormat


@pytest.mark.parametrize("conflict", ["ABORT", "FAIL", "ROLLBACK"])
def test_failed_commit_writes_no_row_and_keeps_the_staged_rows(tmp_path, conflict):
    append_table_metadata_trailer(
        tmp_path / "rows", BulkLoadTarget("t", {}, StagingTableRowChunks("staging", {"first": 2}))
    )
    chunks = [msgspec.msgpack.encode(RowChunk(("a",), values)).hex() for values in ([1, 2], [3, 4, 5])]
    loading = Loading(tmp_path)
    with closing(loading.engine):
        setup = f"""CREATE TABLE t (a UNIQUE ON CONFLICT {conflict}); INSERT INTO t VALUES (5);
            CREATE TABLE staging {STAGING_TABLE_COLUMNS_SQL}; INSERT INTO staging (attempt, number, chunk)
            VALUES ('first', 0, X'{chunks[0]}'), ('first', 1, X'{chunks[1]}')"""
        assert loading.load(setup) is None
        error = loading.apply(FileLoadState(tmp_path / "rows", TransferFormat.ROWS, lambda: None))
        assert (loading.rows("SELECT a FROM t"), len(loading.commits)) == ([(5,)], 1)
        assert isinstance(error, ConstraintError)
        assert ("row 5:" if conflict == "ABORT" else "rows 3 to 5:") in str(error)

        assert loading.load("DELETE FROM t") is None
        for _ in range(2):
            assert loading.apply(FileLoadState(tmp_path / "rows", TransferFormat.ROWS, lambda: None)) is None
        assert loading.rows("SELECT a FROM t ORDER BY a") == [(n,) for n in range(1, 6)]
