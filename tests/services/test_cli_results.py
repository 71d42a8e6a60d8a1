"""The command line and the UI show every column of a result."""

import json
import re
from unittest.mock import Mock

import pytest
from tests.services.local_cli import cli

import raylite
from raylite.router.cli.results import fetch_table
from raylite.router.cli.ui import parts

JOIN = "SELECT 4711 AS id, 'ada' AS name, 4712 AS id"


@pytest.fixture(scope="module")
def shop():
    with raylite.local():
        database = raylite.connect("shop", create=True)
        database.exec("CREATE TABLE t(a)")
        yield database


def test_table_shows_columns_that_share_a_name(shop):
    for options in ([], ["--session", "first-primary"], ["--at", shop.span().newest]):
        printed = cli("execute", "shop", "--command", JOIN, *options).stdout
        assert re.findall(r"\w+", printed)[:6] == ["id", "name", "id", "4711", "ada", "4712"]


def test_json_adds_rows_by_position_when_columns_share_a_name(shop):
    result = cli("execute", "shop", "--command", f"{JOIN}; SELECT 1 AS a", "--json")
    shared, unique = json.loads(result.stdout)
    assert (shared["columns"], shared["rows"]) == (["id", "name", "id"], [[4711, "ada", 4712]])
    assert shared["results"] == [{"id": 4712, "name": "ada"}]
    assert set(unique) == {"results", "success", "meta"}
    assert result.stderr.count("share a name") == 1


def test_ui_grid_shows_columns_that_share_a_name(shop, monkeypatch):
    monkeypatch.setattr(parts, "ui", Mock())
    parts.result_grid(fetch_table(shop.prepare(JOIN)))
    (options,) = parts.ui.aggrid.call_args.args
    (row,) = options["rowData"]
    shown = [(column["headerName"], row[column["field"]]) for column in options["columnDefs"]]
    assert shown == [("id", 4711), ("name", "ada"), ("id", 4712)]
