"""A file of another format than its name says is named as such."""

import bz2
import gzip
import io
import lzma
import pickle
import tarfile

import numpy as np
import openpyxl
import pyarrow as pa
import pyarrow.parquet
import pytest
from tests.support.table_files import read

from raylite import ParameterError

CSV = b"a,b\n1,2\n"
TABLE = pa.table({"a": [1], "b": [2]})
PAGE = "<!DOCTYPE html>\n<html>\n<body>Not found</body>\n</html>\n"


def written(write):
    write(buffer := io.BytesIO())
    return buffer.getvalue()


def arrow(new):
    sink = pa.BufferOutputStream()
    with new(sink, TABLE.schema) as writer:
        writer.write_table(TABLE)
    return sink.getvalue().to_pybytes()


PARQUET = written(lambda file: pyarrow.parquet.write_table(TABLE, file))
WORKBOOK = written(openpyxl.Workbook().save)
FOREIGN = {
    "page": (PAGE, "HTML"),
    "page after blank lines": ("\ufeff\r\n  " + PAGE, "HTML"),
    "page in UTF-16": (PAGE.encode("utf-16"), "HTML"),
    "page after a comment": ("<!-- a, b -->\n<HTML lang=en>\n", "HTML"),
    "table of HTML": ("<table>\n<tr><td>1</td></tr>\n</table>", "HTML"),
    "XML without a declaration": ('<Error code="403"><Message>Denied</Message></Error>', "XML"),
    "dump": ("-- A dump, of today\n\ncreate table t (a, b);\n", "SQL"),
    "dump of PostgreSQL": ("--\n-- dump\n--\nSET statement_timeout = 0;\n", "SQL"),
    "tar": (gzip.compress(tarfile.TarInfo("a.csv").tobuf() + CSV), "a tar archive"),
    "GNU tar": (tarfile.TarInfo("a.csv").tobuf(tarfile.GNU_FORMAT) + CSV, "a tar archive"),
    "fast bzip2": (bz2.compress(CSV, 1), "binary"),
    "xz": (lzma.compress(CSV), "binary"),
    "Zstandard": (pa.compress(CSV, "zstd", asbytes=True), "binary"),
    "LZ4": (pa.compress(CSV, "lz4", asbytes=True), "binary"),
    "gzip twice": (gzip.compress(gzip.compress(CSV)), "binary"),
    "Arrow file": (arrow(pa.ipc.new_file), "binary"),
    "Arrow stream": (arrow(pa.ipc.new_stream), "binary"),
    "NumPy": (written(lambda file: np.save(file, [1])), "binary"),
    "pickle": (pickle.dumps({"a": [1, 2]}, 4), "binary"),
    "PDF": (b"%PDF-1.7\n", "PDF"),
    "pointer": ("version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n", "Git LFS"),
}


@pytest.fixture
def parse(tmp_path):
    def parse(data, name, **options):
        (tmp_path / name).write_bytes(data.encode() if isinstance(data, str) else data)
        return read(tmp_path / name, tmp_path / "scratch", **options)

    return parse


@pytest.mark.slow
@pytest.mark.parametrize("name", ["t.csv", "t.json", "t.parquet", "t.xlsx", "t"])
@pytest.mark.parametrize("case", FOREIGN)
def test_format_that_holds_no_table_is_named(parse, case, name):
    data, what = FOREIGN[case]
    with pytest.raises(ParameterError, match=f"cannot load {name} into a table, because it [^.]*{what}"):
        parse(data, name)


def test_tar_archive_does_not_load_without_its_first_line(parse):
    with pytest.raises(ParameterError, match="is a tar archive"):
        parse(tarfile.TarInfo("a.csv").tobuf() + b"title\na\n1\n" + bytes(1024), "t.csv", skip_lines=1)


@pytest.mark.parametrize(
    ("data", "name", "message"),
    [
        ('[{"a":1,"b":2}]', "t.csv", "looks like JSON, not csv.*--format json"),
        ("[\n" + '{"a": 1},\n' * 20_000, "t.csv", "looks like JSON, not csv"),
        ('{"a":1}\n{"a":2}\n'.encode("utf-16"), "t.tsv", "looks like JSON, not tsv"),
        ('{"error":"denied"}', "t.parquet", "looks like JSON, not parquet"),
        (CSV, "t.json", "looks like CSV or TSV, not json.*--format csv"),
        (CSV, "t.parquet", "looks like CSV or TSV, not parquet"),
        (PARQUET, "t.jsonl", "is a Parquet file, not jsonl.*--format parquet"),
        (WORKBOOK, "t.csv", "is a ZIP archive or a spreadsheet, not csv.*--format xlsx"),
        (gzip.compress(PARQUET), "t.parquet.gz", "is a Parquet file inside a gzip file"),
        (gzip.compress(WORKBOOK), "t.xlsx.gz", "is a ZIP archive or a spreadsheet inside a gzip file"),
    ],
    ids=range(10),
)
def test_other_table_format_is_named(parse, data, name, message):
    with pytest.raises(ParameterError, match=f"{name} {message}"):
        parse(data, name)


@pytest.mark.parametrize(
    ("data", "name", "found"),
    [(CSV, "t.xlsx", "csv"), (CSV, "t.xls", "csv"), (PARQUET, "t.xlsx", "parquet")],
    ids=range(3),
)
def test_table_with_the_name_of_a_workbook_loads_with_a_note(parse, data, name, found):
    assert parse(data, name)[1:] == (
        [(1, 2)],
        f"{name} is not a workbook, despite its name. It was read as {found}.",
    )


@pytest.mark.parametrize(
    "header",
    [
        "<TICKER>,<OPEN>",
        "<HEAD>\t<TAIL>",
        "[id],[name]",
        "[2024]\n\na,b",
        "PAR1,PAR2",
        "BZh,n",
        "create table,set",
        "{a},b",
    ],
)
def test_header_that_resembles_a_signature_loads(parse, header):
    assert parse(header + ("\n1\t2\n" if "\t" in header else "\n1,2\n"), "t").rows == [(1, 2)]


def test_first_field_may_hold_json_or_html(parse):
    assert parse('{"a":1}\t{"b":2}\n', "t.tsv", header=False).rows == [('{"a":1}', '{"b":2}')]
    assert parse("<p>Hi</p>,2\n", "t.csv", header=False).rows == [("<p>Hi</p>", 2)]


def test_named_format_overrides_only_a_guess(parse):
    assert parse("<p>Hi</p>\n", "t", header=False, kind="csv").rows == [("<p>Hi</p>",)]
    assert parse(b'{"version":2}\n' + CSV, "t.csv", skip_lines=1).rows == [(1, 2)]
    with pytest.raises(ParameterError, match="is XML or HTML"):
        parse(PAGE, "t", kind="csv")
