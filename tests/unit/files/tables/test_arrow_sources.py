"""Arrow data and data frames become SQLite values without losing digits, in chunks of bounded size."""

import datetime as dt
import uuid
import zoneinfo
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from tests.support.table_files import read

from raylite import ParameterError
from raylite.files.tables.batches import RowEncoder
from raylite.files.tables.options import TableLoadOptions
from raylite.files.tables.sources import TableSourceReader
from raylite.files.tables.target import TargetTable
from raylite.protocol import limits

NOON = dt.datetime(2024, 1, 31, 12, 0, 10)
EAST = dt.timezone(dt.timedelta(hours=2))
OPENS = dt.time(9, 30, tzinfo=EAST)
PERIOD = pa.field("v", pa.int64(), metadata={"ARROW:extension:name": "pandas.period"})


@pytest.mark.parametrize(
    ("value", "arrow_type", "kind", "stored"),
    [
        (True, pa.bool_(), "INTEGER", 1),
        (2**63 - 1, pa.uint64(), "INTEGER", 2**63 - 1),
        (0.5, pa.float32(), "REAL", 0.5),
        ("01234", pa.string_view(), "TEXT", "01234"),
        ("a", pa.dictionary(pa.int8(), pa.string()), "TEXT", "a"),
        (b"\0", pa.large_binary(), "BLOB", b"\0"),
        (Decimal("19.99"), pa.decimal128(10, 2), "REAL", 19.99),
        (Decimal("12345678901234567.89"), pa.decimal128(20, 2), "TEXT", "12345678901234567.89"),
        (Decimal(0), pa.decimal128(38, 9), "TEXT", "0.000000000"),
        (Decimal("-1E-18"), pa.decimal256(40, 18), "TEXT", "-0.000000000000000001"),
        (Decimal("1E+30"), pa.decimal128(38, -2), "TEXT", "1" + "0" * 30),
        (Decimal(7), pa.decimal32(5, 0), "INTEGER", 7),
        (7, pa.run_end_encoded(pa.int32(), pa.int64()), "INTEGER", 7),
        ([("k", 1)], pa.map_(pa.string(), pa.int8()), "TEXT", '{"k":1}'),
        (NOON.date(), pa.date32(), "TEXT", "2024-01-31"),
        (NOON, pa.timestamp("ns"), "TEXT", "2024-01-31 12:00:10"),
        (
            NOON.replace(microsecond=250_000),
            pa.timestamp("us", "Asia/Tokyo"),
            "TEXT",
            "2024-01-31 12:00:10.25+00:00",
        ),
        (NOON.time(), pa.time64("us"), "TEXT", "12:00:10"),
        (dt.timedelta(milliseconds=1500), pa.duration("ms"), "REAL", 1.5),
        (uuid.UUID(int=1).bytes, pa.uuid(), "TEXT", "00000000-0000-0000-0000-000000000001"),
        ({"k": [1.5]}, pa.struct([("k", pa.list_(pa.float64()))]), "TEXT", '{"k":[1.5]}'),
        (None, pa.null(), "", None),
    ],
    ids=str,
)
def test_arrow_value_is_converted(value, arrow_type, kind, stored):
    table = pa.table({"v": pa.array([value, None], arrow_type)})
    assert read(table)[:2] == ({"v": kind}, [(stored,), (None,)])
    assert read(table.slice(0, 0))[:2] == ({"v": kind}, [])


@pytest.mark.parametrize(
    ("kind", "ticks", "text"),
    [
        (pa.timestamp("ns"), 1_500_000_000, "1970-01-01T00:00:01.500000"),
        (pa.timestamp("ns"), -1, "1969-12-31T23:59:59.999999999"),
        (pa.timestamp("ns", "UTC"), 0, "1970-01-01T00:00:00Z"),
        (pa.timestamp("ns", "UTC"), 1, "1970-01-01T00:00:00.000000001Z"),
        (pa.timestamp("ns", "Asia/Tokyo"), 1001, "1970-01-01T09:00:00.000001001+09:00"),
        (pa.time64("ns"), 60 * 10**9, "00:01:00"),
        (pa.time64("ns"), 7, "00:00:00.000000007"),
        (pa.duration("ns"), 1_500_000_000, "PT1.5S"),
        (pa.duration("ns"), -1_000_000_001, "-PT1.000000001S"),
    ],
    ids=str,
)
def test_nested_time_keeps_its_nanoseconds_and_has_the_notation_of_coarser_units(kind, ticks, text):
    times = pa.array([ticks, None], kind)
    table = pa.table(
        {
            "list": pa.LargeListArray.from_arrays([0, 2], times),
            "fixed": pa.FixedSizeListArray.from_arrays(times.dictionary_encode(), 2),
            "struct": pa.StructArray.from_arrays([times[:1], pa.array([[1]])], ["at", "other"]),
            "map": pa.MapArray.from_arrays([0, 2], ["a", "b"], times),
            "missing": pa.nulls(1, pa.list_(kind)),
        }
    )
    listed = f'["{text}",null]'
    expected = (listed, listed, f'{{"at":"{text}","other":[1]}}', f'{{"a":"{text}","b":null}}', None)
    assert read(table).rows == [expected]


def test_data_frame_keeps_its_named_index_and_mixed_columns():
    frame = pd.DataFrame(
        {
            "n": pd.array([1, None], "Int64"),
            "x": [np.nan, 1.5],
            "mixed": [1, "one"],
            "kind": pd.Categorical(["a", None]),
            "at": [NOON, None],
            "vector": [np.array([1, 2]), None],
        },
        index=pd.Index(["p", "q"], name="key"),
    )
    table = read(frame)
    assert list(table.columns.values()) == ["TEXT", "INTEGER", "REAL", "", "TEXT", "TEXT", "TEXT"]
    assert table.rows == [
        ("p", 1, None, 1, "a", "2024-01-31 12:00:10", "[1,2]"),
        ("q", None, 1.5, "one", None, None, None),
    ]


def test_mixed_column_of_a_data_frame_converts_each_value_by_its_own_type():
    values = [NOON.date(), NOON, None, NOON.replace(tzinfo=dt.UTC), 5]
    table = read(
        pd.DataFrame({"at": pd.Series(values, dtype=object), "v": ["a", bytearray(b"b"), True, 2, [3]]})
    )
    assert table.columns == {"at": "", "v": ""}
    assert table.rows == [
        ("2024-01-31", "a"),
        ("2024-01-31 12:00:10", b"b"),
        (None, 1),
        ("2024-01-31 12:00:10+00:00", 2),
        (5, "[3]"),
    ]


@pytest.mark.parametrize("dtype", [object, "category"])
@pytest.mark.parametrize(
    ("values", "stored", "note"),
    [
        ([OPENS, None, dt.time(0, 0, 0, 250_000, dt.UTC)], ["09:30:00+02:00", None, "00:00:00.25+00:00"], ""),
        ([dt.time(9), OPENS], ["09:00:00", "09:30:00+02:00"], ""),
        ([NOON.date(), NOON], ["2024-01-31", "2024-01-31 12:00:10"], ""),
        (["a", b"b"], ["a", b"b"], ""),
        ([pd.Timestamp(NOON) + pd.Timedelta(1, "ns"), None], ["2024-01-31 12:00:10.000000001", None], ""),
        ([pd.Timedelta(1500, "ns")], [1.5e-6], "in seconds"),
        (
            [NOON.replace(tzinfo=dt.UTC), NOON.replace(tzinfo=EAST)],
            ["2024-01-31 12:00:10+00:00", "2024-01-31 10:00:10+00:00"],
            "Column 'v' has times in another zone",
        ),
        ([(NOON.date(), NOON, OPENS)], ['["2024-01-31","2024-01-31T12:00:10","09:30:00+02:00"]'], "JSON"),
        ([(np.float32(1),)], [np.float32(1).tobytes()], ""),
    ],
    ids=range(9),
)
def test_python_objects_in_a_data_frame_keep_their_values(values, stored, note, dtype):
    table = read(pd.DataFrame({"v": pd.Series(values, dtype=object).astype(dtype)}))
    assert [row[0] for row in table.rows] == stored
    assert note in table.notes if note else not table.notes


def test_array_of_objects_keeps_each_element():
    frame = pd.DataFrame({"v": [np.array([NOON.date(), NOON, pd.NA, pd.NaT])]})
    assert read(frame).rows == [('["2024-01-31","2024-01-31T12:00:10",null,null]',)]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (
            pd.DataFrame({"v": [dt.time(9, tzinfo=zoneinfo.ZoneInfo("Europe/Rome"))]}),
            "'v'.*depends on the date",
        ),
        (pa.table({"v": pa.array([2**63], pa.uint64())}), "column 'v' cannot be stored"),
        (pd.DataFrame({"v": [object()]}), "column 'v' cannot be stored"),
        (pd.DataFrame([[1, 2]], columns=["v", "v"]), "several columns named 'v'"),
        ([{"v": 1}], "from_pylist"),
        (pa.table({"v": pa.array([[(1, 1), (1, 2)]], pa.map_(pa.int8(), pa.int8()))}), "'v'.*same key twice"),
        (pa.table({"v": pa.array([2**62], pa.timestamp("ms"))}), "'v'.*out of range"),
        (
            pa.table({"v": pa.array([[(1, 1), (1, 2)]], pa.map_(pa.int8(), pa.time64("ns")))}),
            "same key twice",
        ),
        (pa.table([[648]], pa.schema([PERIOD])), "'v'.*periods"),
        (pa.table({"v": pa.array([{"v": 648}], pa.struct([PERIOD]))}), "'v'.*periods"),
    ],
    ids=range(10),
)
def test_unsuitable_source_is_refused(source, message):
    with pytest.raises(ParameterError, match=message):
        read(source)


def test_index_of_periods_can_be_left_out():
    schema = pa.schema([PERIOD, ("n", pa.int64())], {"pandas": '{"index_columns": ["v"]}'})
    assert read(pa.table([[648], [1]], schema), index=False).rows == [(1,)]
    frame = pd.DataFrame({"n": [1]}, index=pd.period_range("2024-01", periods=1, freq="M"))
    assert read(pa.Table.from_pandas(frame), index=False).rows == [(1,)]


def test_stream_is_consumed_one_batch_at_a_time_in_bounded_chunks():
    batch, produced = pa.record_batch({"v": [b""] * 2000 + [bytes(limits.TABLE_LOAD_CHUNK_BYTES)] * 9}), []
    stream = pa.RecordBatchReader.from_batches(batch.schema, (produced.append(n) or batch for n in range(3)))
    target = TargetTable("t", [])
    encoder = RowEncoder(target)
    for values in TableSourceReader(target, TableLoadOptions(), lambda step: None).read_in_memory_data(
        stream
    ):
        for chunk in encoder.encode(values):
            assert len(chunk) <= 4 * limits.TABLE_LOAD_CHUNK_BYTES
            assert len(produced) * len(batch) - encoder.encoded_row_count < len(batch)
    assert encoder.encoded_row_count == 3 * len(batch)


@pytest.mark.parametrize(
    ("column", "stored", "note"),
    [
        (pa.array([NOON], pa.timestamp("s", "Asia/Tokyo")), "2024-01-31 12:00:10+00:00", "stored in UTC"),
        (pa.array([60], pa.duration("s")), 60.0, "in seconds"),
        (pa.array([Decimal(1)], pa.decimal128(38, 0)), "1", "stored as text"),
        (pa.array([{"k": b"1"}]), '{"k":"MQ=="}', "JSON text"),
    ],
    ids=range(4),
)
def test_changed_value_is_noted_with_its_column(column, stored, note):
    table = read(pa.table({"plain": [1.5], "v": column}))
    assert table.rows == [(1.5, stored)]
    assert table.notes.startswith("Column 'v' ")
    assert note in table.notes


@pytest.mark.parametrize(
    "source",
    [
        pa.table({"e": [[0.5, 1.0]]}),
        pa.table({"e": pa.FixedShapeTensorArray.from_numpy_ndarray(np.array([[0.5, 1.0]]))}),
        pd.DataFrame({"e": [np.array([0.5, 1.0])]}),
        pd.DataFrame({"e": [[0.5, 1.0]]}),
    ],
    ids=["list", "tensor", "numpy", "python"],
)
def test_float64_embeddings_are_noted_or_become_vectors(source):
    as_text, as_vector = read(source), read(source, types={"e": "VECTOR"})
    assert as_text.rows == [("[0.5,1.0]",)]
    assert "Column 'e'" in as_text.notes
    assert 'astype("float32")' in as_text.notes
    assert as_vector.rows == [(np.array([0.5, 1], "float32").tobytes(),)]
    assert "JSON text" not in as_vector.notes


@pytest.mark.parametrize(
    ("column", "declared", "stored"),
    [
        (pa.array([Decimal("1.10")], pa.decimal128(5, 2)), "TEXT", "1.10"),
        (pa.array([Decimal("1.100")], pa.decimal128(38, 3)), "REAL", 1.1),
        (pa.array([Decimal(12)], pa.decimal128(38, 9)), "INTEGER", 12),
        (pa.array([[0.5]], pa.list_(pa.float32())), "TEXT", "[0.5]"),
        (pa.array(["False"]), "BOOLEAN", 0),
    ],
    ids=range(5),
)
@pytest.mark.parametrize("decimal", [None, ","])
def test_type_of_the_column_decides_the_reading(column, declared, stored, decimal):
    assert read(pa.table({"v": column}), existing={"v": declared}, decimal=decimal).rows == [(stored,)]


@pytest.mark.parametrize(
    ("column", "kind", "stored"),
    [
        (pa.array([float("nan")]), "REAL", None),
        (pa.array([[None]], pa.list_(pa.float32())), "VECTOR", np.float32("nan").tobytes()),
    ],
    ids=range(2),
)
def test_loss_needs_the_types_option(column, kind, stored):
    with pytest.raises(ParameterError, match=f"--type v={kind}"):
        read(pa.table({"v": column}))
    assert read(pa.table({"v": column}), types={"v": kind}).rows == [(stored,)]


def test_index_is_loaded_unless_it_is_a_range_or_a_column():
    frame = pd.DataFrame({"n": [1]}, index=["ada"])
    assert read(frame)[:2] == ({"index": "TEXT", "n": "INTEGER"}, [("ada", 1)])
    with pytest.raises(ParameterError, match=r"no column 'index'.*index=False"):
        read(frame, existing={"n": ""})
    with pytest.raises(ParameterError, match=r"another column is named 'n'.*index=False"):
        read(frame.rename_axis("n"))
    assert read(frame, existing={"n": ""}, index=False).rows == [(1,)]
    assert read(frame.reset_index(drop=True)).rows == read(frame.set_index("n", drop=False)).rows == [(1,)]


LONG = "x" * 10_000
ZEROS = pa.array([0] * 1000, pa.int32())
REPEATED = pa.DictionaryArray.from_arrays(ZEROS, [LONG, *map(str, range(5000))])


@pytest.mark.parametrize(
    "source",
    [
        pa.table({"v": REPEATED}),
        pa.table({"v": pa.DictionaryArray.from_arrays(ZEROS, pa.array([LONG], pa.string_view()))}),
        pa.table({"v": pa.ListArray.from_arrays(range(1001), REPEATED)}),
        pa.table({"v": pa.RunEndEncodedArray.from_arrays([20_000, 21_000], ["", LONG])}),
        pa.table({"v": pa.array([""] * 50_000 + [LONG] * 1000, pa.string_view())}),
        pd.DataFrame({"v": pd.Categorical([LONG] * 1000)}),
    ],
    ids=["dictionary", "polars", "nested", "runs", "skewed", "categorical"],
)
def test_batches_are_sized_by_their_decoded_values(source):
    batches = TableSourceReader(
        TargetTable("t", []), TableLoadOptions(), lambda step: None
    ).read_in_memory_data(source)
    sizes = [sum(map(len, one["v"].values)) for one in batches]
    assert sum(sizes) >= 1000 * len(LONG)
    assert max(sizes) <= 4 * limits.TABLE_LOAD_CHUNK_BYTES
