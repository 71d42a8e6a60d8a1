"""CSV, TSV and JSON files as people save them give the table of a clean file, or a message that names the cause."""

import csv
import gzip
import json
import re

import pytest
from tests.support.table_files import read

from raylite import ParameterError
from raylite.files.tables import csv_cells, json_batches
from raylite.protocol import limits

CLEAN = 'id,name,zip,price\n1,Zoë,01234,1234.5\n2,"Lee, Al",99501,\n3,José,10115,-0.25\n'
COLUMNS = {"id": "INTEGER", "name": "TEXT", "zip": "TEXT", "price": "REAL"}
ROWS = [(1, "Zoë", "01234", 1234.5), (2, "Lee, Al", "99501", None), (3, "José", "10115", -0.25)]
RECORDS = [dict(zip(COLUMNS, row, strict=True)) for row in ROWS]
GERMAN = "id;name;zip;price\n1;Zoë;01234;1.234,5\n2;Lee, Al;99501;\n3;José;10115;-0,25\n"
LINES = "".join(json.dumps(one) + "\n" for one in RECORDS)


@pytest.fixture
def parse(tmp_path):
    def parse(data, name="t.csv", **options):
        (tmp_path / name).write_bytes(data.encode() if isinstance(data, str) else data)
        return read(tmp_path / name, tmp_path / "scratch", **options)

    return parse


@pytest.fixture(params=["whole", "tiny"])
def blocks(request, monkeypatch):
    """Run a test again with block boundaries everywhere."""
    if request.param == "tiny":
        monkeypatch.setattr(csv_cells, "_READ_BLOCK_CHARACTERS", 3)
        monkeypatch.setattr(json_batches, "_READ_BLOCK_CHARACTERS", 3)


SAME = {
    "clean.csv": CLEAN,
    "crlf.CSV": CLEAN.replace("\n", "\r\n"),
    "cr.csv": CLEAN.replace("\n", "\r").rstrip(),
    "bom.csv": CLEAN.encode("utf-8-sig"),
    "utf16.txt": GERMAN.replace(";", "\t").encode("utf-16"),
    "german.csv": GERMAN,
    "gzip.csv.gz": gzip.compress(CLEAN.encode()),
    "title.csv": "Customers, 2024\n\n" + GERMAN,
    "padded-title.csv": "Customers;;;\nExported;today;;\n;;;\n" + GERMAN,
    "comments.csv": "# a, b, c\n" + CLEAN,
    "sep.csv": "sep=;\n" + GERMAN,
    "empty-rows.csv": "\n" + CLEAN.replace("\n3", "\n\n  \n,,,\n3") + ",,,\n\n",
    "trailing-delimiter.csv": CLEAN.replace("\n", ",\n"),
    "spaces.csv": 'id, name, zip, price\n1, Zoë, 01234, 1234.5\n2, "Lee, Al", 99501, \n3, José, 10115, -0.25\n',
    "quoted.csv": "".join('"' + line.replace(";", '";"') + '"\n' for line in GERMAN.splitlines()),
    "thousands.csv": CLEAN.replace("1234.5", '"1,234.5"').replace("-0", "\N{MINUS SIGN}0"),
    "french.csv": GERMAN.replace("1.234", "1\u202f234"),
    "missing.csv": CLEAN.replace("99501,", "99501,n/a"),
    "array.json": json.dumps(RECORDS, indent=2),
    "envelope.json": json.dumps({"count": 3, "data": RECORDS}),
    "lines.jsonl": "\ufeff" + LINES.replace("\n", "\r\n \n"),
    "lines.json": LINES,
    "no-suffix": json.dumps(RECORDS).encode("utf-16"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SAME)
def test_variant_gives_the_table_of_the_clean_file(parse, blocks, name):
    assert parse(SAME[name], name)[:2] == (COLUMNS, ROWS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cells", "kind", "values"),
    [
        (["1", "2", "1.5"], "REAL", [1.0, 2.0, 1.5]),
        (["7", "01234"], "TEXT", None),
        (["+4930123456", "+15551234"], "TEXT", None),
        (["+2", "-3"], "INTEGER", [2, -3]),
        (["9223372036854775807", "-9223372036854775808"], "INTEGER", [2**63 - 1, -(2**63)]),
        (["9223372036854775808", "1"], "TEXT", None),
        (["9007199254740993", "0.5"], "TEXT", None),
        (["192.168.100.200", "10.100.100.100"], "TEXT", None),
        (["555 123 456", "555 000 111"], "TEXT", None),
        (["1,234,567", "12"], "INTEGER", [1234567, 12]),
        (["1.234", "2"], "REAL", [1.234, 2.0]),
        (["1e-3", "-inf", ".5"], "REAL", [0.001, float("-inf"), 0.5]),
        (["NA", "US"], "TEXT", None),
        (["NA", "NA"], "TEXT", None),
        (["yes", "no", " a ", "01/02/2024"], "TEXT", None),
        (["\\x00ff", "\\x"], "BLOB", [b"\0\xff", b""]),
    ],
)
def test_column_type_fits_every_cell(parse, blocks, cells, kind, values):
    table = parse("n,v\n" + "".join(f'1,"{cell}"\n' for cell in cells))
    assert table.columns["v"] == kind
    assert [repr(row[1]) for row in table.rows] == list(map(repr, values or cells))


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("t.csv", 'a,b\nx,"1,234"\n', "column 'b' is ambiguous: row 1 has '1,234'.*--decimal"),
        ("t.csv", "a;b\nx;1.234\n", "ambiguous: row 1 has '1.234'"),
        ("t.csv", 'a,b\n"1,2",1.234\n', "ambiguous"),
        ("t.csv", 'a,b\n1,2\n3,"open\n4,5\n', "line 3 of t.csv is never closed"),
        ("t.csv", 'a,b\n1,"x\ny"\n2,"5" disk"\n', "line 4 of t.csv has text after its closing quote"),
        ("t.csv", "a,b,c\n1,2,3\n\n4,5,6\n7,8", "line 5 of t.csv has 2 fields"),
        ("t.csv", "a,b\n1,2\n3,4,5\n6,7\n", "line 3 of t.csv has 3 fields"),
        ("t.csv", "1,Ann\n2,Bo\n", "looks like data.*--no-header"),
        ("t.csv", "", "nothing to load"),
        ("t.csv", "a,b\n1,Иванов\n".encode("cp1251"), "line 2 of t.csv is not valid UTF-8.*--encoding"),
        ("t.csv", CLEAN.encode("utf-16-le"), "no byte order mark.*--encoding.*'utf-16-le'"),
        ("t.csv", "a,b\n1,é\n".encode() + "2,é\n".encode("cp1252"), "line 3 .* not valid UTF-8"),
        ("t.csv", gzip.compress(CLEAN.encode())[:-9], "truncated"),
        ("t.xlsx", b"PK\x03\x04...", "spreadsheet"),
        ("t.parquet", b"PAR1\x15\x04", "as a Parquet file"),
        ("t.json", '[{"a": 1},\n{"a": 2}', "ends too early, in line 2"),
        ("t.jsonl", '{"a": 1}\n{"a": nope}\n', "line 2 of t.jsonl"),
        ("t.json", "[[1, 2]]", "expected an object"),
        ("t.json", '[{"a": 1, "A": 2}]', "row 1 has both 'a' and 'A'"),
        ("t.json", '[{"a": "x"}, {"a": "\\ud83d"}]', "row 2 .* surrogate"),
    ],
    ids=lambda value: value if isinstance(value, str) and len(value) < 30 else "",
)
def test_bad_file_is_refused_with_the_cause(parse, blocks, name, data, message):
    with pytest.raises(ParameterError, match=message):
        parse(data, name)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "note"),
    [
        (SAME["title.csv"], "starts in line 3.*'Customers, 2024'"),
        (GERMAN, "decimal separators"),
        (SAME["empty-rows.csv"], "Empty rows were skipped"),
        ("a,b\nx,1\ny,ca. 2\nz,3\n", "'b' is TEXT, because row 2 has 'ca. 2'"),
        ("a,b\nx,12 kg\ny,3 kg\n", "'b' is TEXT, because row 1 has '12 kg'"),
        ("a,b\nx,31/01/2024\n", "keeps dates"),
        ("a,b\nx,1\nTotal,1\n", "may be a total"),
        ('{"b": "31.01.2024"}', "keeps dates"),
        (",a,A\n0,x,y\n", "named 'column_1'.*named 'A_3'"),
    ],
    ids=range(9),
)
def test_reading_is_noted(parse, data, note):
    assert re.search(note, parse(data, "t").notes)
    assert not parse(CLEAN).notes


def test_options_settle_what_is_ambiguous(parse):
    assert parse("a;b\nx;1.234\n", decimal=",").rows == [("x", 1234)]
    assert parse("a;b\n0,5;1.234\n").rows == [(0.5, 1234)]
    assert parse("a,b\n1,Иванов\n".encode("cp1251"), encoding="cp1251").rows == [(1, "Иванов")]
    assert parse("1:007\n", header=False, delimiter=":", types={"column_2": "integer"}).rows == [(1, 7)]
    assert parse('a "title\n2023,2024\n1,2\n', skip_lines=1)[:2] == (
        {"2023": "INTEGER", "2024": "INTEGER"},
        [(1, 2)],
    )
    with pytest.raises(ParameterError, match="a type was given for 'nope'"):
        parse(CLEAN, types={"nope": "TEXT"})


def test_existing_table_decides_the_types(parse):
    existing = {"version": "VARCHAR(9)", "n": "INT", "day": "DATE"}
    assert parse("N,Version,day\n7,1.10,2024-01-31\n", existing=existing).rows == [(7, "1.10", "2024-01-31")]
    with pytest.raises(ParameterError, match="column 'n' is INTEGER, but row 2 has 'many'"):
        parse("n\n1\nmany\n", existing=existing)
    with pytest.raises(ParameterError, match="has no column 'm'; its columns are 'version', 'n', 'day'"):
        parse("m\n1\n", existing=existing)


def test_quoted_empty_text_differs_from_null(parse, blocks):
    assert parse('a,b,c\n"x,"""",y","",\n,,z\n').rows == [('x,"",y', "", None), (None, None, "z")]


def test_column_without_values_gets_no_type(parse):
    assert parse("a,b\n1,\n").columns == {"a": "INTEGER", "b": ""}
    assert parse("a,b\n")[:2] == ({"a": "", "b": ""}, [])


def test_single_column_is_not_split(parse):
    assert parse("tags\na|b\nc\nd\n")[:2] == ({"tags": "TEXT"}, [("a|b",), ("c",), ("d",)])


def test_long_field_leaves_the_limit_of_the_csv_module_alone(parse):
    assert parse(f'a,b\n1,"{"x" * 200_000}"\n').rows == [(1, "x" * 200_000)]
    assert csv.field_size_limit() < limits.VALUE_BYTES


def test_json_values_keep_their_types(parse, blocks):
    table = parse('{"a":1,"b":true}\n{"a":"1","c":{"k":[1,"é"]},"d":18446744073709551616}\n', "t.jsonl")
    assert table.columns == {"a": "", "b": "INTEGER", "c": "TEXT", "d": "TEXT"}
    assert table.rows == [(1, 1, None, None), ("1", None, '{"k":[1,"é"]}', "18446744073709551616")]
    assert parse('{"a":9007199254740993}\n{"a":0.5}\n', "t.jsonl").columns == {"a": ""}


def test_long_numbers_and_skipped_objects_are_noted(parse):
    for cells in ("1.000000000000000001", "1.500\n9007199254740993"):
        assert "is TEXT, because a REAL would round" in parse(f"a\n{cells}\n").notes
    for cells in ("0.30000000000000004\n-0.00012345678901234567\n1.50000000000000000000", "9007199254740993"):
        assert not parse(f"a\n{cells}\n").notes
    assert "Empty objects were skipped: 2." in parse('{}\n{"a": 1}\n{}\n', "t.jsonl").notes
