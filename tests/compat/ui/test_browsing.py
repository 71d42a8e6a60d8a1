"""The data browser in Chromium. The page is served from `raylite.local()`, so these tests do not start Ray."""

import asyncio
import logging
import re
import socket
import threading
from copy import deepcopy
from pathlib import Path
from unittest.mock import patch

import pytest
import uvicorn
from playwright.sync_api import expect

import raylite
from raylite.actors.ports.listing import fetch_database_page
from raylite.router.cli.session import SystemStatus
from raylite.router.cli.ui.monitor import SystemMonitor
from raylite.router.cli.ui.serving import build_asgi_app
from raylite.router.client.process import process
from raylite.router.execution.background import background

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.parametrize("page", [(1440, 900, "light")], ids=["wide"], indirect=True),
]

BIG = 2**53 + 1
SHOP = """
CREATE TABLE customers (id INTEGER PRIMARY KEY, name TEXT NOT NULL, note TEXT, balance REAL, avatar BLOB);
WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 2999)
INSERT INTO customers SELECT i + 1, 'customer ' || i, CASE i % 3 WHEN 0 THEN '<b id=mark>vip</b>' WHEN 1 THEN '' END,
    1.25 * i, x'6162' FROM n;
CREATE TABLE orders (id INTEGER PRIMARY KEY, customer INTEGER NOT NULL REFERENCES customers (id), qty DEFAULT 1);
CREATE INDEX orders_by_customer ON orders (customer);
CREATE TABLE mixed (k INTEGER PRIMARY KEY, v UNIQUE) WITHOUT ROWID;
INSERT INTO mixed VALUES (1, 1), (2, 'two'), (3, 3.5), (9007199254740992, 'even'), (9007199254740993, 'odd');
CREATE TABLE notes (text); INSERT INTO notes VALUES ('first'), ('second');
CREATE TABLE gone (a); CREATE VIEW unusable AS SELECT a FROM gone; DROP TABLE gone;
CREATE VIEW rich AS SELECT name, balance FROM customers WHERE balance > 3000
"""


@pytest.fixture(scope="module")
def address():
    with raylite.local(), patch("raylite.router.cli.status.insights.call", process.peers.call):
        shop = raylite.connect("shop", create=True)
        shop.exec(SHOP)
        monitor = SystemMonitor(
            lambda _: SystemStatus(deepcopy(shop.info().actors), (), 0),
            lambda pattern, limit, after: background.run(
                fetch_database_page(process.peers.call, pattern, after=after, limit=limit)
            ),
        )
        server = uvicorn.Server(uvicorn.Config(build_asgi_app(monitor, "key"), log_level="warning"))
        listener = socket.create_server(("127.0.0.1", 0))

        async def serve():
            watching = asyncio.create_task(monitor.run())
            await server.serve(sockets=[listener])
            watching.cancel()

        thread = threading.Thread(target=lambda: asyncio.run(serve()))
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        server.should_exit = True
        thread.join(30)


@pytest.fixture
def shop(page, address, caplog):
    """Open the page of the database, and fail the test if a handler of the page raises."""
    page.goto(f"{address}/database/shop?key=key")
    expect(cell(page, "primary")).to_be_visible()
    yield raylite.connect("shop")
    assert not [one.getMessage() for one in caplog.get_records("call") if one.levelno >= logging.ERROR]


@pytest.fixture
def screenshot(request, page):
    def save(name):
        if folder := request.config.getoption("--screenshots"):
            page.wait_for_timeout(600)  # for animations
            page.screenshot(path=Path(folder, f"{name}.png"))

    return save


def cell(page, text):
    return page.get_by_role("gridcell", name=text, exact=True)


def click(page, button):
    page.get_by_role("button", name=button, exact=True).click()


def choose(page, label, option):
    page.get_by_role("combobox", name=label).click()
    page.get_by_role("option", name=option, exact=True).click()
    expect(page.get_by_role("listbox")).to_be_hidden()


def expect_first_row(page, column, text):
    expect(page.locator(f'[row-index="0"] [col-id="{column}"]:visible')).to_have_text(text)


def edit(page, old, new):
    cell(page, old).dblclick()
    page.keyboard.press("Control+a")
    page.keyboard.type(new)
    page.keyboard.press("Enter")


def download(page, choice):
    page.locator(".q-btn-dropdown:visible").click()
    with page.expect_download() as started:
        page.get_by_text(choice, exact=True).click()
    return started.value.suggested_filename, Path(started.value.path()).read_bytes()


def run_sql(page, sql):
    page.locator(".cm-content").fill(sql)
    page.keyboard.press("Control+Enter")


def test_sorting_filtering_and_download_cover_all_rows(page, shop, screenshot):
    page.get_by_role("tab", name="Tables").click()
    expect(page.get_by_text(re.compile("Rows 1.100 of 3,000"))).to_be_visible()
    assert page.get_by_role("grid").bounding_box()["height"] > 600
    assert page.evaluate("document.documentElement.scrollHeight") <= 900
    for direction in ("ascending", "descending"):
        page.get_by_role("columnheader", name="balance").click()
        expect(page.get_by_role("columnheader", name="balance")).to_have_attribute("aria-sort", direction)
    expect_first_row(page, 3, "3748.75")
    expect(cell(page, "<b id=mark>vip</b>").first).to_be_visible()
    screenshot("tables")
    click(page, "Next page")
    expect_first_row(page, 3, "3623.75")
    click(page, "Last page")
    expect_first_row(page, 3, "123.75")
    choose(page, "Column", "note")
    choose(page, "Operator", "is NULL")
    click(page, "Add filter")
    expect(page.get_by_text(re.compile("Rows 1.100 of 1,000"))).to_be_visible()
    expect_first_row(page, 3, "3748.75")
    screenshot("filter")
    name, content = download(page, "CSV")
    lines = content.decode().splitlines()
    assert (name, len(lines), lines[0]) == ("customers.csv", 1001, "id,name,note,balance,avatar")
    assert lines[1].startswith("3000,customer 2999,,3748.75,")
    page.locator(".q-chip__icon--remove").click()
    expect(page.get_by_text(re.compile("Rows 1.100 of 3,000"))).to_be_visible()
    choose(page, "Table", "rich")
    expect(page.get_by_text(re.compile("Rows 1.100 of 599"))).to_be_visible()
    expect(page.get_by_role("button", name="Add row")).to_be_disabled()
    choose(page, "Table", "unusable")
    expect(page.get_by_text("no such table: main.gone")).to_be_visible()
    choose(page, "Table", "orders")
    expect(page.get_by_role("columnheader", name="qty")).to_be_visible()
    choose(page, "Table", "customers")
    page.set_viewport_size({"width": 360, "height": 740})
    page.emulate_media(color_scheme="dark")
    expect(cell(page, "customer 0")).to_be_visible()
    screenshot("narrow")
    assert page.evaluate("document.documentElement.scrollWidth") <= 360


def test_rows_are_edited_added_and_deleted(page, shop, screenshot):
    page.get_by_role("tab", name="Tables").click()
    expect(cell(page, "customer 0")).to_be_visible()
    choose(page, "Table", "mixed")
    expect(cell(page, str(BIG))).to_be_visible()
    edit(page, "odd", "NULL")
    expect(cell(page, "NULL")).to_have_class(re.compile("cell-null"))
    click(page, "Add row")
    page.get_by_label("k INTEGER").fill("4")
    page.get_by_label("v", exact=True).fill("two")
    click(page, "Add")
    expect(page.get_by_text("UNIQUE constraint failed")).to_be_visible()
    screenshot("add-row")
    page.get_by_label("v", exact=True).fill("x'00ff'")
    click(page, "Add")
    expect(cell(page, "x'00ff'")).to_be_visible()
    for value in ("two", "3.5"):
        page.get_by_role("row").filter(has=cell(page, value)).get_by_role("checkbox").click()
    screenshot("mixed")
    click(page, "Delete rows")
    expect(page.get_by_text("Delete 2 rows from mixed?")).to_be_visible()
    click(page, "Delete")
    expect(cell(page, "two")).to_be_hidden()
    expect(page.get_by_role("button", name="Delete rows")).to_be_disabled()
    assert shop.prepare("SELECT * FROM mixed").raw() == [
        [1, 1],
        [4, b"\x00\xff"],
        [BIG - 1, "even"],
        [BIG, None],
    ]


def test_sql_schema_and_queries(page, shop, screenshot):
    page.get_by_role("tab", name="SQL").click()
    run_sql(page, "CREATE TABLE made (a); SELECT 1; SELECT id, name, balance AS id FROM customers")
    expect(page.get_by_text("3,001 rows returned")).to_be_visible()
    expect(page.get_by_role("columnheader", name="id", exact=True)).to_have_count(2)
    page.get_by_role("columnheader", name="name").click()
    expect_first_row(page, 1, "customer 0")
    click(page, "Last page")
    expect_first_row(page, 1, "customer 909")
    screenshot("sql")
    run_sql(page, "SELECT * FROM missing")
    expect(page.get_by_text("no such table: missing")).to_be_visible()
    expect(page.get_by_text("rows returned")).to_be_hidden()
    expect(cell(page, "customer 909")).to_be_hidden()
    page.get_by_role("tab", name="Schema").click()
    expect(cell(page, "avatar")).to_be_visible()
    choose(page, "Table", "made")
    choose(page, "Table", "orders")
    expect(page.get_by_text("CREATE INDEX orders_by_customer")).to_be_visible()
    screenshot("schema")
    assert download(page, "Database as SQLite file")[1].startswith(b"SQLite format 3")
    shop.execute(
        "SELECT id, name, balance FROM customers WHERE name = ? AND note IS NOT NULL ORDER BY balance", ["a"]
    )
    page.get_by_role("tab", name="Queries").click()
    expect(page.get_by_role("gridcell", name="CREATE INDEX").first).to_be_visible()
    expect(page.get_by_text("pragma_table_list")).to_have_count(0)
    screenshot("queries")
    page.get_by_role("tab", name="Overview").click()
    screenshot("database")
    page.get_by_role("link", name="raylite").click()
    expect(cell(page, "shop")).to_be_visible()
    screenshot("overview")
    cell(page, "shop").click()
    page.wait_for_url("**/database/shop")


def test_bookmark_can_be_browsed_compared_restored_and_undone(page, shop, screenshot):
    session = shop.with_session("first-primary")
    session.execute("SELECT 1")
    shop.exec("UPDATE notes SET text = 'changed' WHERE text = 'first'; INSERT INTO notes VALUES ('third')")
    page.get_by_role("tab", name="Tables").click()
    expect(cell(page, "customer 0")).to_be_visible()
    choose(page, "Table", "notes")
    expect(cell(page, "third")).to_be_visible()
    page.get_by_label("As of").fill(session.bookmark)
    page.keyboard.press("Enter")
    expect(cell(page, "first")).to_be_visible()
    expect(page.get_by_role("button", name="Add row")).to_be_disabled()
    page.get_by_role("tab", name="Time travel").click()
    point = page.get_by_label("Time (UTC) or bookmark")
    expect(point).not_to_be_empty()
    choose(page, "Table", "notes")
    click(page, "Compare with now")
    expect(page.get_by_text("0 rows deleted, 0 added, 0 changed")).to_be_visible()
    newest = point.input_value()
    page.get_by_role("slider").click(position={"x": 30, "y": 10})
    expect(point).not_to_have_value(newest)
    point.fill(session.bookmark)
    click(page, "Compare with now")
    expect(cell(page, "first → changed")).to_be_visible()
    screenshot("time-travel")
    click(page, "Restore to this point")
    click(page, "Restore")
    restored = page.get_by_text("The database was restored")
    expect(restored).to_be_visible()
    assert shop.prepare("SELECT text FROM notes").raw() == [["first"], ["second"]]
    first_notice = restored.inner_text()
    click(page, "Undo the restore")
    click(page, "Restore")
    expect(restored).not_to_have_text(first_notice)
    assert shop.prepare("SELECT text FROM notes").raw() == [["changed"], ["second"], ["third"]]
    click(page, "Fork from this point")
    page.get_by_label("Name of the new database").fill("earlier")
    click(page, "Fork")
    page.wait_for_url("**/database/earlier")
    assert raylite.connect("earlier").prepare("SELECT count(*) AS n FROM notes").first("n") == 2
