"""An Excel workbook loads through the client and the command line."""

import datetime as dt

import openpyxl
from tests.support.local_cli import cli, refusal

import raylite


def test_workbook_is_loaded_but_not_exported(tmp_path):
    book, path = openpyxl.Workbook(), tmp_path / "a.xlsx"
    book.active.append(["Read me"])
    orders = book.create_sheet("Orders")
    for row in (["day", "qty"], [dt.date(2024, 1, 31), 2], [dt.date(2024, 2, 1), "#N/A"]):
        orders.append(row)
    book.save(path)
    with raylite.local():
        database = raylite.connect("shop", create=True)
        assert "--table" in refusal("import", "shop", "--file", path)
        assert "--sheet" in refusal("import", "shop", "--file", path, "--table", "t")
        command = ("import", "shop", "--file", path, "--table", "t", "--sheet", "Orders")
        assert "'#N/A'" in refusal(*command)
        cli(*command, "--type", "qty=INTEGER")
        loaded = database.load("t", path, sheet="Orders", types={"qty": "INTEGER"})
        assert loaded.columns == {"day": "TEXT", "qty": "INTEGER"}
        assert database.execute("SELECT * FROM t").rows == [("2024-01-31", 2), ("2024-02-01", None)] * 2
        assert ".csv" in refusal("export", "shop", "--output", path, "--table", "t")
