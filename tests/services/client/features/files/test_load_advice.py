"""The option that a refusal names loads the file, both in Python and on the command line."""

import pandas as pd
import pytest
from tests.support.local_cli import cli, refusal

import raylite

LABELLED = pd.DataFrame({"a": [5]}, index=["ada"]).to_parquet()
CASES = {
    "t.csv": ("a\nDvořák\n".encode("cp1250"), {"encoding": "cp1250"}, "--encoding cp1250", [("Dvořák",)]),
    "t.json": ('[{"a": "Ayşe"}]'.encode("cp1254"), {"encoding": "cp1254"}, "--encoding cp1254", [("Ayşe",)]),
    "lists.csv": (b"a\nx|y\nz|w\n", {"delimiter": ","}, "--delimiter ,", [("x|y",), ("z|w",)]),
    "stray.tsv": (b'a\tb\n"x\t1\ny"\t2\n', {"quotes": False}, "--no-quotes", [('"x',), ('y"',)]),
    "quoted.tsv": (b'a\tb\n"x"\t1\n', {"quotes": True}, "--quotes", [("x",)]),
    "title.csv": (b"Staff, by town\na,b\nAnn,1\n", {"skip_lines": 1}, "--skip-lines 1", [("Ann",)]),
    "rows.csv": (b"Ann,1\nBo,2\n", {"header": False}, "--no-header", [("Ann",), ("Bo",)]),
    "thousands.tsv": (b"a\tb\n1.234\t1\n", {"decimal": ","}, "--decimal ,", [(1234,)]),
    "prices.csv": (b"a\n9.90\n2.5\n", {"types": {"a": "REAL"}}, "--type a=REAL", [(9.9,), (2.5,)]),
    "versions.csv": (b"a\n1.10\n1.1\n", {"types": {"a": "TEXT"}}, "--type a=TEXT", [("1.10",), ("1.1",)]),
    "nan.json": (b'[{"a": NaN}]', {"types": {"a": "REAL"}}, "--type a=REAL", [(None,)]),
    "page.json": (b'{"page": 1, "rows": [{"a": 1}]}', {"key": "rows"}, "--key rows", [(1,)]),
    "labels.parquet": (LABELLED, {"index": False}, "--no-index", [(5,)]),
}


@pytest.fixture(scope="module")
def shop():
    with raylite.local():
        yield raylite.connect("shop", create=True)


def column(shop):
    return shop.with_session("first-primary").execute("SELECT a FROM t").rows


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_named_option_loads_the_file(shop, tmp_path, name):
    data, options, flags, rows = CASES[name]
    (path := tmp_path / name).write_bytes(data)
    shop.exec(
        "DROP TABLE IF EXISTS t; CREATE TABLE t (a, b)" if name != "lists.csv" else "DROP TABLE IF EXISTS t"
    )
    with pytest.raises(raylite.ParameterError, match=f"`{next(iter(options))}="):
        shop.load("t", path)
    assert f"`{flags.split()[0]}" in refusal("import", "shop", path, "--table", "t")
    shop.load("t", path, **options)
    cli("import", "shop", path, "--table", "t", *flags.split())
    assert column(shop) == rows * 2


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["cp1250", "utf-16-le"])
def test_named_encoding_imports_sql(shop, tmp_path, encoding):
    (path := tmp_path / "t.sql").write_text("INSERT INTO t VALUES ('Dvořák');", encoding)
    shop.exec("DROP TABLE IF EXISTS t; CREATE TABLE t (a)")
    with pytest.raises(raylite.Error, match="`encoding="):
        shop.import_file(path)
    assert "`--encoding`" in refusal("import", "shop", path)
    shop.import_file(path, encoding=encoding)
    cli("import", "shop", path, "--encoding", encoding)
    assert column(shop) == [("Dvořák",)] * 2
