"""Every feature reports a missing extra in the same way."""

import sys
from pathlib import Path

import pytest
from tests.support.local_cli import refusal

import raylite


@pytest.fixture(scope="module")
def db():
    with raylite.local():
        yield raylite.connect("shop", create=True)


def message(package, extra):
    return (
        f" needs the package {package}, which is not installed. "
        f'Install the `{extra}` extra. In a clone of raylite, run: pip install ".[{extra}]"'
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "extra", "use"),
    [
        ("pandas", "pandas", lambda db: db.execute("SELECT 1").to_pandas()),
        ("pyarrow", "files", lambda db: db.execute("SELECT 1").to_arrow()),
        ("pyarrow", "files", lambda db: db.load("t", "t.csv")),
        ("pyarrow", "files", lambda db: db.export("t.parquet", tables=["t"])),
        ("clevercsv", "files", lambda db: db.load("t", "t.csv")),
        ("openpyxl", "files", lambda db: db.load("t", "t.xlsx")),
        ("pyarrow", "data", lambda db: raylite.query_all("*", "SELECT 1")),
        ("pandas", "data", lambda db: raylite.read_sql("shop", "SELECT 1")),
        ("pyarrow", "data", lambda db: raylite.write_dataset(None, "shop", "t")),
    ],
)
def test_function_names_the_extra(db, monkeypatch, tmp_path, package, extra, use):
    monkeypatch.chdir(tmp_path)
    Path("t.xlsx").write_bytes(b"PK\x03\x04")
    Path("t.csv").write_text("a,b\n")
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(ModuleNotFoundError) as raised:
        use(db)
    assert isinstance(raised.value, raylite.NotAllowed)
    assert raised.value.name == package
    assert str(raised.value).endswith(message(package, extra))


@pytest.mark.parametrize(("package", "command"), [("nicegui", "ui"), ("mcp", "mcp")])
def test_command_names_the_extra(monkeypatch, package, command):
    monkeypatch.setitem(sys.modules, package, None)
    assert refusal(command) == f"MissingExtra: `raylite {command}`{message(package, command)}"
