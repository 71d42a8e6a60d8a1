"""Parquet files load with the values that were written, in bounded memory."""

import datetime as dt
import struct
import uuid

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from tests.support.table_files import read

from raylite import LimitExceeded, ParameterError
from raylite.files.tables.options import TableLoadOptions
from raylite.files.tables.sources import TableSourceReader
from raylite.files.tables.target import TargetTable
from raylite.protocol import limits

SPARK = {"use_deprecated_int96_timestamps": True, "store_schema": False}
KEYED = pd.DataFrame({"qty": [7, 8, 9]}, index=pd.RangeIndex(101, 107, 2, name="id"))


@pytest.fixture
def path(tmp_path):
    return tmp_path / "a.parquet"


def load(path, **options):
    return read(path, path.with_name("scratch"), **options)


def batches(path):
    return TableSourceReader(TargetTable("t", []), TableLoadOptions(), lambda step: None).read_file(
        path, path.name, path
    )


def test_named_range_index_is_loaded(path):
    KEYED.to_parquet(path, row_group_size=2)
    rows = [(101, 7), (103, 8), (105, 9)]
    assert load(path).rows == read(pa.Table.from_pandas(KEYED)).rows == rows
    assert load(path, existing={"id": "INTEGER", "qty": ""}).rows == rows
    with pytest.raises(ParameterError, match=r"no column 'id'.*--no-index"):
        load(path, existing={"qty": ""})
    assert load(path, existing={"qty": ""}, index=False).rows == [(7,), (8,), (9,)]


def test_range_index_of_other_rows_is_not_invented(path):
    pq.write_table(pa.Table.from_pandas(KEYED).slice(1), path)
    with pytest.raises(ParameterError, match=r"may not match these rows.*--no-index"):
        load(path)
    assert load(path, index=False).rows == [(8,), (9,)]


@pytest.mark.parametrize("numbers", [range(0, 6, 2), [0, 2, 3]], ids=["even", "uneven"])
def test_row_numbers_are_loaded_only_on_request(path, numbers):
    frame = pd.DataFrame({"a": [1, 2, 3]}, index=numbers)
    frame.to_parquet(path)
    for source in (lambda **options: load(path, **options), lambda **options: read(frame, **options)):
        assert source().rows == source(existing={"a": "INTEGER"}).rows == [(1,), (2,), (3,)]
        table = source(index=True)
        assert [row[list(table.columns).index("index")] for row in table.rows] == list(numbers)


def test_unnamed_labels_are_loaded(path):
    pd.DataFrame({"a": [1]}, index=["ada"]).to_parquet(path)
    assert load(path)[:2] == ({"a": "INTEGER", "index": "TEXT"}, [(1, "ada")])
    assert load(path, existing={"a": "", "__index_level_0__": ""}).rows == [(1, "ada")]
    assert load(path, existing={"a": "INTEGER"}, index=False).rows == [(1,)]
    years = pd.concat({2020: pd.DataFrame({"a": [1]})})
    years.to_parquet(path)
    for table in (load(path), read(years)):
        assert dict(zip(table.columns, table.rows[0], strict=True)) == {"level_0": 2020, "level_1": 0, "a": 1}


def test_int96_keeps_far_dates_and_nanoseconds(path):
    far = pa.array([dt.datetime(9999, 12, 31, 23, 59, 59), dt.datetime(1, 1, 1), None], pa.timestamp("us"))
    fine = pa.array([1, -1, None], pa.timestamp("ns"))
    pq.write_table(pa.table({"far": far, "fine": fine}), path, **SPARK)
    assert load(path).rows == [
        ("9999-12-31 23:59:59", "1970-01-01 00:00:00.000000001"),
        ("0001-01-01 00:00:00", "1969-12-31 23:59:59.999999999"),
        (None, None),
    ]


def test_int96_with_a_negative_time_of_day(path):
    """pyarrow 21 writes a time before 1970 as the next midnight, less some nanoseconds."""
    options = {"compression": "none", "use_dictionary": False}
    pq.write_table(pa.table({"v": pa.array([1, 2, 3, 4], pa.timestamp("ns"))}), path, **SPARK, **options)
    data, epoch = path.read_bytes(), 2_440_588
    for number, (nanos, day) in enumerate([(-3600 * 10**9, epoch), (-616, epoch), (-(10**9), 1_721_427)], 1):
        data = data.replace(struct.pack("<qi", number, epoch), struct.pack("<qi", nanos, day))
    path.write_bytes(data)
    assert load(path).rows == [
        ("1969-12-31 23:00:00",),
        ("1969-12-31 23:59:59.999999384",),
        ("0001-01-01 23:59:59",),
        ("1970-01-01 00:00:00.000000004",),
    ]


def test_int96_beyond_the_calendar_is_refused(path):
    options = {"compression": "none", "use_dictionary": False}
    pq.write_table(pa.table({"v": pa.array([1], pa.timestamp("ns"))}), path, **SPARK, **options)
    path.write_bytes(
        path.read_bytes().replace(struct.pack("<qi", 1, 2_440_588), struct.pack("<qi", 1, 10**8))
    )
    with pytest.raises(ParameterError, match=r"'v'.*out of range"):
        load(path)


def test_nested_int96_keeps_far_dates(path):
    pq.write_table(pa.table({"v": [{"at": dt.datetime(9999, 12, 31)}]}), path, **SPARK)
    with pytest.raises(ParameterError, match=r"nested INT96.*--type v=TEXT"):
        load(path)
    assert load(path, types={"v": "TEXT"}).rows == [('{"at":"9999-12-31T00:00:00"}',)]


def test_uuid_is_text_without_arrows_schema(path):
    pq.write_table(pa.table({"v": pa.array([uuid.UUID(int=1).bytes], pa.uuid())}), path, store_schema=False)
    assert load(path).rows == [(str(uuid.UUID(int=1)),)]


def test_page_checksum_is_verified(path):
    options = {"compression": "none", "use_dictionary": False, "write_statistics": False}
    pq.write_table(pa.table({"v": [1000, 1001]}), path, write_page_checksum=True, **options)
    path.write_bytes(path.read_bytes().replace((1001).to_bytes(8, "little"), (66537).to_bytes(8, "little")))
    with pytest.raises(ParameterError, match="checksum"):
        load(path)


def repeated(rows, empty_rows=0):
    indices = pa.array([0] * empty_rows + [1] * rows, pa.int32())
    return pa.DictionaryArray.from_arrays(indices, ["", "x" * 100_000])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("column", "options"),
    [
        (lambda: repeated(1500, 100), {"store_schema": False}),
        (lambda: repeated(1500, 100), {}),
        (
            lambda: pa.ListArray.from_arrays([0] * 50 + [*range(1501)], repeated(1500)),
            {"store_schema": False},
        ),
        (
            lambda: pa.chunked_array([pa.array(["x" * 100_000])] * 1500),
            {"use_dictionary": False, "column_encoding": "DELTA_BYTE_ARRAY"},
        ),
    ],
    ids=["text", "dictionary", "nested", "delta"],
)
def test_repeated_text_is_decoded_a_little_at_a_time(path, column, options):
    pq.write_table(pa.table({"v": column()}), path, **options)
    before, most, size = pa.total_allocated_bytes(), 0, 0
    for batch in batches(path):
        most = max(most, pa.total_allocated_bytes() - before)
        size += sum(map(len, batch["v"].values))
    assert size >= 150_000_000
    assert most < 64 << 20


@pytest.mark.parametrize("use_dictionary", [True, False])
def test_file_past_the_limit_is_refused_before_its_first_row(path, monkeypatch, use_dictionary):
    monkeypatch.setattr(limits, "TRANSFER_BYTES", 10_000_000)
    options = {"store_schema": False, "use_dictionary": use_dictionary}
    pq.write_table(pa.table({"v": repeated(101)}), path, **options)
    with pytest.raises(LimitExceeded, match=r"the data in a\.parquet"):
        next(one for one in batches(path) if one["v"].values)
    pq.write_table(pa.table({"v": repeated(1, 200)}), path, **options)
    assert len(load(path).rows) == 201
