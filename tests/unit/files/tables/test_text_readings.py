"""Where a CSV, TSV or JSON file has two readings, a load takes the right one or refuses."""

import gzip
import json
import re

import pytest
from tests.support.table_files import read

from raylite import LimitExceeded, ParameterError
from raylite.files.tables import csv_cells, json_batches, text_files
from raylite.protocol import limits

PRICES = [("Tee", 1.5), ("Kaffee", 2.75)]
YEARS = "year,ppm\n1990,354.4\n1991,355.6\n"
PPM = [(1990, 354.4), (1991, 355.6)]
TITLES = 'id\ttitle\n1\t"Blue\n2\tOther\n3\tSingle 12"\n'
RESULT = {"results": [{"id": 1}, {"id": 2}], "success": True, "meta": {}}
ADDRESSES = "address\nMain St, Salem, MA\nElm St, Reno, 89501\n"
TSV = {"kind": "tsv"}
BLOBS = {"existing": {"b": "BLOB"}}


@pytest.fixture(params=["whole", "tiny"])
def parse(request, tmp_path, monkeypatch):
    if request.param == "tiny":
        monkeypatch.setattr(csv_cells, "_READ_BLOCK_CHARACTERS", 3)
        monkeypatch.setattr(json_batches, "_READ_BLOCK_CHARACTERS", 3)

    def parse(data, **options):
        data = data if isinstance(data, str | bytes) else json.dumps(data)
        (tmp_path / "t").write_bytes(data.encode() if isinstance(data, str) else data)
        return read(tmp_path / "t", tmp_path / "scratch", **options)

    return parse


READINGS = {
    "decimal commas break a tie": (
        "Artikel;Preis, netto\nTee;1,50\nKaffee;2,75\n",
        {},
        PRICES,
        "",
    ),
    "tie without a header": ("Tee;1,5\nKaffee;2,75\n", {"header": False}, PRICES, ""),
    "decimal option breaks a tie": ("a, b;c\nx, y;1\n", {"decimal": ","}, [("x, y", 1)], ""),
    "table breaks a tie": ("a,b;c\nx,y;z\n", {"existing": {"a,b": "", "c": ""}}, [("x,y", "z")], "^$"),
    "quotes break a tie": ('"a;b",c\n"x;y",z\n', {}, [("x;y", "z")], "^$"),
    "only column of a table": ("v\na;b;c\nd;e;f\n", {"existing": {"v": ""}}, [("a;b;c",), ("d;e;f",)], "^$"),
    "quotes join rows": (TITLES, {"quotes": True}, [(1, "Blue\n2\tOther\n3\tSingle 12")], "^$"),
    "TSV of a spreadsheet": ('a\tb\n1\t"Lee, Al"\n', {}, [(1, "Lee, Al")], "^$"),
    "later proof of quoting": ('a\tb\n1\t"x"\n2\t"5"" disk"\n', {}, [(1, "x"), (2, '5" disk')], "^$"),
    "address of two lines": ('a,b\n1,"Main St\nSalem, MA"\n', {}, [(1, "Main St\nSalem, MA")], "^$"),
    "no quotes": (TITLES, {"quotes": False}, [(1, '"Blue'), (2, "Other"), (3, 'Single 12"')], "^$"),
    "no quotes beside an empty row": ('a,b\n\n"",x"\n', {"quotes": False}, [('""', 'x"')], "Empty rows"),
    "quotes confirmed": ('a\tb\n1\t"x"\n', {"quotes": True}, [(1, "x")], "^$"),
    "quoted header": ('"a"\t"b"\n1\t"x"\n', {}, [(1, "x")], "^$"),
    "names that need quotes": ('"a,b","c;d"\n"",x\n', {}, [("", "x")], "^$"),
    "quoted text beside NULL": (
        '"a","b"\n"",1\n"x",""\n,3\n',
        {},
        [("", 1), ("x", None), (None, 3)],
        "'b' has NULL",
    ),
    "every field quoted": ('"a","b"\n"","1"\n"x",""\n', {}, [(None, 1), ("x", None)], "'b' has NULL"),
    "row of empty texts": ('a,b\n"",""\n"x","y"\n', {}, [("", ""), ("x", "y")], "^$"),
    "title as a spreadsheet saves it": (
        "Staff,,\nname,town,age\nAnn,Ulm,3\nBo,Au,4\n",
        {},
        [("Ann", "Ulm", 3), ("Bo", "Au", 4)],
        "title",
    ),
    "empty text for a table": (
        '"a","b"\n1,""\n',
        {"existing": {"a": "INTEGER", "b": "TEXT"}},
        [(1, "")],
        "^$",
    ),
    "lines that are also rows": ('a,b\n"Hi Ann,\nsee you",1\n', {}, [("Hi Ann,\nsee you", 1)], "^$"),
    "TSV row of quoted fields": ('a\tb\n"1"\t"x\ny\tz"\n', {}, [(1, "x\ny\tz")], "^$"),
    "name among the values, beside numbers": (
        "id,error\n1,ok\n2,error\n",
        {},
        [(1, "ok"), (2, "error")],
        "^$",
    ),
    "name beside exponents": ("p,error\n1e-07,error\n", {}, [(1e-7, "error")], "^$"),
    "codes as names, beside numbers": ("id,Q1\n1,Q2\n2,Q3\n", {}, [(1, "Q2"), (2, "Q3")], "^$"),
    "TSV of words": ("a\nx\n", TSV, [("x",)], "^$"),
    "CSV called TSV": (YEARS, TSV, PPM, "^t is not TSV: its fields were split at ','"),
    "TSV called CSV": (YEARS.replace(",", "\t"), {"kind": "csv"}, PPM, "^t is not CSV"),
    "long quoted field": ('a,b\n1,"x\r\n\n""\ny"\n2,z\n', {}, [(1, 'x\r\n\n"\ny'), (2, "z")], "^$"),
    "years as names": ("land,2020,2021\nA,1,2\n", {}, [("A", 1, 2)], "^$"),
    "dates as names": ("land,1/22/20\nA,1\n", {}, [("A", 1)], "^$"),
    "rows that start with #": ("#,name\n#1,Ada\n3,Alan\n", {}, [("#1", "Ada"), ("3", "Alan")], ""),
    "repeated header": ("a,b\nx,y\na,b\n", {}, [("x", "y"), ("a", "b")], "Row 2 repeats the header"),
    "comment with a comma": ("# Station Alpha, yearly mean\n" + YEARS, {}, PPM, "starts in line 2"),
    "many comments": ("# a, b\n#\n" * 40 + YEARS, {}, PPM, "starts in line 81"),
    "header in a comment": ("# CO2\n# " + YEARS, {}, PPM, "starts in line 2"),
    "column named #": ("#,name\n1,Ann\n", {}, [(1, "Ann")], "^$"),
    "decimal column": (
        "a;p\nx;1.234\ny;12,5\n",
        {"existing": {"a": "", "p": "DECIMAL"}},
        [("x", 1234.0), ("y", 12.5)],
        "in 'p'",
    ),
    "three decimals": ("a,b\nx,1.234\n", {}, [("x", 1.234)], "^$"),
    "codes with E": ("sku,n\n12E12,1\n314659,3\n", {}, [("12E12", 1), ("314659", 3)], "'sku' is TEXT.*code"),
    "booleans without a type": ("a,b\n1,False\n", {}, [(1, "False")], "'b' keeps 'False' as text.*BOOLEAN"),
    "exponents": ("x,y\n1e5,1e-3\n0.5,2\n", {}, [(1e5, 0.001), (0.5, 2.0)], "^$"),
    "addresses": ("host;load\n192.168.100.200;1,5\n", {}, [("192.168.100.200", 1.5)], "'host' is TEXT"),
    "list among integers": (
        'c,d\nx,2\ny,"2,2"\nz,0\n',
        {},
        [("x", "2"), ("y", "2,2"), ("z", "0")],
        "'d' is TEXT",
    ),
    "versions": ("v,n\n1.9,1\n1.10,2\n", {"types": {"v": "TEXT"}}, [("1.9", 1), ("1.10", 2)], "^$"),
    "typed prices": ("v;n\n2,5;1\n9,90;2\n", {"types": {"v": "REAL"}}, [(2.5, 1), (9.9, 2)], "decimal sep"),
    "prices for a table": ("v\n2.5\n9.90\n", {"existing": {"v": "REAL"}}, [(2.5,), (9.9,)], "^$"),
    "no trailing zero": ("v\n2.0\n2.5\n17.25\n", {}, [(2.0,), (2.5,), (17.25,)], "^$"),
    "negative amounts": ("v\n-2.5\n9.90\n", {}, [(-2.5,), (9.9,)], "^$"),
    "thousands that end in zero": ("v;n\n1.230;1\n2,5;2\n", {}, [(1230.0, 1), (2.5, 2)], "decimal sep"),
    "prices": ("v\n1.10\n2.25\n3\n", {}, [(1.1,), (2.25,), (3.0,)], "^$"),
    "grouping commas": (
        'a,b\n"3,740,582","1,783"\n"1,881",950\n',
        {},
        [(3740582, 1783), (1881, 950)],
        "thousands in 'a'.*thousands in 'b'",
    ),
    "grouping points": (
        "a;b\n3.740.582;1.783\n1.881;950\n",
        {},
        [(3740582, 1783), (1881, 950)],
        "thousands in 'a'.*thousands in 'b'",
    ),
    "blob literals": ("a,b\n1,X'8950'\n", {}, [(1, b"\x89P")], "'b' was read as BLOBs"),
    "digits as written": (
        '[{"a":12345678901234567.89},{"a":1.10}]',
        {"types": {"a": "TEXT"}},
        [("12345678901234567.89",), ("1.10",)],
        "^$",
    ),
    "long whole number": ('[{"a":9007199254740993.0}]', {"types": {"a": "INTEGER"}}, [(2**53 + 1,)], "^$"),
    "beyond 64 bits": ([{"a": 2**64}], {}, [(str(2**64),)], "'a' .* stored as text"),
    "nested constants": ('[{"a":[NaN,-Infinity]}]', {}, [("[NaN,-Infinity]",)], "^$"),
    "infinity": ('[{"a":-Infinity},{"a":0.5}]', {}, [(float("-inf"),), (0.5,)], "^$"),
    "NaN as NULL": ('[{"a":NaN},{"a":0.5}]', {"types": {"a": "REAL"}}, [(None,), (0.5,)], "^$"),
    "lists in every row": ("a,b\n" + "x,p|q|r|s\n" * 50, {}, [("x", "p|q|r|s")] * 50, "^$"),
    "title above words": ("Staff\n\na;b\nx;y\n", {}, [("x", "y")], "title 'Staff'"),
    "nested digits": ('[{"a":[1.10,1e400]}]', {}, [("[1.10,1e400]",)], "^$"),
    "only array": ({"total": 2, "hits": RESULT["results"], "errors": []}, {}, [(1,), (2,)], "key 'hits'"),
    "nested array": (
        {"ok": True, "data": {"users": RESULT["results"]}},
        {},
        [(1,), (2,)],
        "key 'data.users'",
    ),
    "chosen key in pages": (
        '{"a":[{"n":1}],"b":[{"n":0}]}\n{"a":[{"n":2}]}',
        {"key": "a"},
        [(1,), (2,)],
        "^$",
    ),
    "array for a column": (
        {"id": 1, "data": [{}]},
        {"existing": {"id": "", "data": ""}},
        [(1, "[{}]")],
        "one row",
    ),
    "result of a script": ([RESULT | {"results": []}, RESULT], {}, [(1,), (2,)], "result of a query"),
    "response of the HTTP API": (
        {"result": [RESULT], "errors": [], "success": True},
        {},
        [(1,), (2,)],
        "result of a query",
    ),
    "raw result": (
        [RESULT | {"results": {"columns": ["a"], "rows": [[1]]}}],
        {},
        [(1,)],
        "result of a query",
    ),
    "keys in two cases": ([{"mail": "a"}, {"Mail": "b"}], {}, [("a",), ("b",)], "'mail' and 'Mail'"),
    "base64": ([{"b": "iVA="}, {"b": ""}], BLOBS, [(b"\x89P",), (b"",)], "'b' .* base64"),
    "lists of bytes": ([{"b": [137, 80]}], BLOBS, [(b"\x89P",)], "'b' .* lists of bytes"),
    "words in a blob column": (
        [{"b": "hello"}, {"b": "test"}],
        BLOBS,
        [("hello",), ("test",)],
        "'b' is BLOB, but",
    ),
    "base64 without a type": ([{"b": "iVA="}], {}, [("iVA=",)], "'b' keeps text.*'BLOB'"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", READINGS)
def test_file_is_read_as_it_was_meant(parse, name):
    data, options, rows, note = READINGS[name]
    table = parse(data, **options)
    assert repr(table.rows) == repr(rows)
    assert re.search(note, table.notes)


@pytest.mark.slow
@pytest.mark.parametrize(
    "template", ["id,n\n{},1\n12.0,2\n", "id;n\n{};1\n12.0;2\n", '[{{"id":{}}},{{"id":12.0}}]']
)
@pytest.mark.parametrize(
    ("number", "is_rounded"),
    [
        ("9007199254740993.0", True),
        ("90071992547409940.00", True),
        ("-9.007199254740993e15", True),
        ("900719925474099.3", True),
        ("0.12345678901234567", True),
        ("1.2345e-323", True),
        ("9007199254740992.0", False),
        ("0.30000000000000004", False),
        ("0.10000000000000001", False),
        ("1.000000000000000056e-01", False),
        ("1.000000000000000001", True),
        ("1E400", True),
        ("1.2500000000000000000", False),
        ("1.7976931348623157e308", False),
    ],
)
def test_number_is_never_rounded_unasked(parse, template, number, is_rounded):
    text = template.format(number)
    text = text.replace(".", ",") if ";" in text else text
    assert parse(text, types={"id": "REAL"}).rows[0][0] == float(number)
    if not is_rounded:
        assert parse(text).rows[0][0] == float(number)
    elif text.startswith("["):
        with pytest.raises(ParameterError, match=r"would round.*--type id=REAL"):
            parse(text)
    else:
        assert parse(text).rows[0][0].replace(",", ".") == number


REFUSALS = {
    "tie": ("a,b;c\nx,y;z\n", {}, "both ',' and ';'.*--delimiter"),
    "TSV with an address": (ADDRESSES, TSV, "delimiter is ambiguous"),
    "TSV with a comma in its name": ("last, first\nLee, Al\n", TSV, "delimiter is ambiguous"),
    "column of lists": ("tags\na|b|c\nd|e|f\n", {}, "--skip-lines.*For a single column"),
    "stray quotes in TSV": (TITLES, {}, "quotes in line 2 .*--no-quotes.*--quotes"),
    "prices or versions": ("v\n17.25\n9.90\n2.5\n", {}, "row 2 has '9.90'.*row 3 has '2.5'.*v=REAL.*v=TEXT"),
    "long versions": ("v\n1.12\n1.120\n", {}, "numbers or versions"),
    "codes that differ by a zero": ("v\n250.0\n250.00\n", {}, "numbers or versions"),
    "versions with commas": ("a;v\nx;1,1\ny;1,10\n", {}, "numbers or versions"),
    "header or padded title": (
        "name,\nAnn,old\nBob,3\nCy,4\n",
        {},
        "line 1 .* a title or the header.*--skip-lines 0",
    ),
    "padded line below a title": (
        "Staff\n\n,name,\nAnn,x,old\nBob,y,3\nCy,z,4\n",
        {},
        "line 3 .* a title or the header",
    ),
    "needless quotes in TSV": ('a\tb\n1\t"x"\n', {}, "quotes in line 2"),
    "commas with and without quotes": ('a\tb\n1\t"x, y"\n2\tx, z\n', {}, "quotes in line 2"),
    "name among the values": ("Ann,Ulm\nBo,Ulm\n", {}, "'Ulm' is also a value.*--no-header"),
    "comment like a header": ("# lat,lon\n" + YEARS, {}, "a title or the header"),
    "title with a comma": ("Station Alpha, yearly mean\n" + YEARS, {}, "a title or the header"),
    "comment above words": ("# Staff, by city\nname,city\nAnn,Ulm\n", {}, "a title or the header"),
    "title of one column": ("Staff\n\nname\nAnn\nBo\n", {}, "a title or the header"),
    "header that lacks names": ("name,,\nAnn,Ulm,x\nBo,Au,y\n", {}, "names only 1 of the 3.*--skip-lines"),
    "group names": ("Q1,,Q2,\na,b,c,d\n1,2,3,4\n", {}, "names only 2 of the 4 columns"),
    "three decimals in TSV": ("a\tb\nx\t1.234\n", {}, "'b' is ambiguous"),
    "thousands or a fraction": ("n\tm\n126.949\t1\n", {"types": {"n": "INTEGER"}}, "'n' is ambiguous"),
    "array beside other data": ({"id": 7, "items": [{"n": 1}]}, {}, "--key.*--format jsonl"),
    "one page of several": ({"total": 9, "items": [{"n": 1}]}, {}, "--key"),
    "word or base64": ([{"b": "test"}], BLOBS, "a word or base64"),
    "text after a quote": ('id\ttitle\n1\t"Blue" Monday\n', {}, "line 2 .*--no-quotes"),
    "line after a long field": ('a,b\n1,"x\n\n\ny"\n2\n', {}, "line 6 of t has 1 field"),
    "date in the first line": ("2024-01-31,12,Boston\n2024-02-01,15,Reno\n", {}, "looks like data"),
    "number in the first line": ("Boston,12\nReno,15\n", {}, "looks like data"),
    "code in the first line": ("A-17,Boston\nA-18,Reno\n", {}, "looks like data"),
    "address in the first line": ("Ann,ann@example.com\nBo,bo@example.org\n", {}, "looks like data"),
    "whole either way": ("a\tn\nx\t1.000\n", {"types": {"n": "INTEGER"}}, "'n' is ambiguous"),
    "fraction beside commas": (
        "a,n\nx,2.125\n",
        {"types": {"n": "INTEGER"}},
        "row 1 has '2.125', which has a fraction",
    ),
    "fraction beside fractions": ("a\tn\n0.5\t2.125\n", {"types": {"n": "INTEGER"}}, "has a fraction"),
    "dash among decimals": ("a;p\n1;1.234\n2;-\n", {"existing": {"a": "", "p": "DECIMAL"}}, "row 2 has '-'"),
    "grouped digits in JSON": ([{"n": "1,200"}], {"types": {"n": "INTEGER"}}, "row 1 has '1,200'.*--decimal"),
    "several arrays": ({"a": [{"n": 1}], "b": [{"n": 2}]}, {}, "'a', 'b'.*--key"),
    "missing key": ({"a": [{"n": 1}]}, {"key": "b"}, "key 'b'.*are 'a'"),
    "several results": ([RESULT, RESULT], {}, "several statements"),
    "repeated key": ('[{"a": 1},\n{"a": 1, "a": 2}]', {}, "line 2 .* 'a' has two values"),
    "hex or base64": ([{"b": "00ff00ff"}], BLOBS, "hex or base64"),
    "nested surrogate": ('[{"a": ["\\ud83d"]}]', {}, "'a' .* surrogate"),
}


@pytest.mark.parametrize("name", REFUSALS)
def test_file_without_one_clear_reading_is_refused(parse, name):
    data, options, message = REFUSALS[name]
    with pytest.raises(ParameterError, match=message):
        parse(data, **options)


@pytest.mark.parametrize(
    "data", [b"a,b\n1,2\n" + b"\n" * 999, b"a,b\n" + b" ,\r\n" * 999, b'{"a":1}' + b"{}" * 999], ids=range(3)
)
def test_file_of_empty_rows_is_refused(parse, monkeypatch, data):
    assert "were skipped: 999" in parse(data).notes
    monkeypatch.setattr(text_files, "_BASE_EMPTY_ROW_LIMIT", 100)
    with pytest.raises(LimitExceeded, match="number of empty rows"):
        parse(gzip.compress(data))


@pytest.mark.slow
def test_row_past_the_size_limit_is_not_called_unclosed(tmp_path, monkeypatch):
    (tmp_path / "t").write_text('a,b\n1,"' + ("x" * 999 + "\n") * (limits.VALUE_BYTES // 1000 + 1) + '"\n')
    for row_bytes in (limits.ROW_BYTES, 1 << 20):
        monkeypatch.setattr(limits, "ROW_BYTES", row_bytes)
        with pytest.raises(LimitExceeded, match="row that starts in line 2"):
            read(tmp_path / "t", tmp_path / "scratch")
