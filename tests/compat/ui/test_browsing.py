"""The data browser in Chromium. The page is served from `raylite.local()`, so these tests do not start Ray."""

import asyncio
import logging
import re
import socket
import threading
from contextlib import contextmanager
from copy import deepcopy
from pkgutil import resolve_name
from unittest.mock import patch

import msgspec
import pytest
import uvicorn
from playwright.sync_api import expect
from rich.filesize import decimal
from tests.compat.ui.contrast import faint_texts
from tests.compat.ui.steps import (
    cell,
    change_schema,
    choose,
    click,
    download,
    edit,
    expect_first_row,
    open_tab,
    open_table,
    run_sql,
    save,
    select_row,
    shown,
    statistic,
    table_link,
    write_sql,
)

import raylite
from raylite.client.features.undo.wording import format_commit_time
from raylite.client.monitoring.system import SystemStatus
from raylite.ui.monitor import SystemMonitor
from raylite.ui.serving import build_asgi_app
from raylite.ui.system import System

pytestmark = pytest.mark.timeout(600)

BIG = 2**53 + 1
SHOP = """
CREATE TABLE customers (id INTEGER PRIMARY KEY, name TEXT NOT NULL, note TEXT, balance REAL, avatar BLOB);
WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 2999)
INSERT INTO customers SELECT i + 1, 'customer ' || i, CASE i % 3 WHEN 0 THEN '<b id=mark>vip</b>' WHEN 1 THEN '' END,
    1.25 * i, x'6162' FROM n;
CREATE TABLE orders (id INTEGER PRIMARY KEY, customer INTEGER NOT NULL REFERENCES customers (id), qty DEFAULT 1);
INSERT INTO orders VALUES (1, 2500, 3), (2, 17, 1);
CREATE INDEX orders_by_customer ON orders (customer);
CREATE TABLE mixed (k INTEGER PRIMARY KEY, v UNIQUE) WITHOUT ROWID;
INSERT INTO mixed VALUES (1, 1), (2, 'two'), (3, 3.5), (9007199254740992, 'even'), (9007199254740993, 'odd');
CREATE TABLE notes (text); INSERT INTO notes VALUES ('first'), ('second');
CREATE TABLE gone (a); CREATE VIEW unusable AS SELECT a FROM gone; DROP TABLE gone;
CREATE VIEW rich AS SELECT name, balance FROM customers WHERE balance > 3000
"""


def fetch_status():
    return SystemStatus(deepcopy(raylite.connect("shop").info().actors), (), 0)


@pytest.fixture(scope="module")
def address():
    with raylite.local():
        shop = raylite.connect("shop", create=True)
        shop.exec(SHOP)
        monitor = SystemMonitor(fetch_status)
        server = uvicorn.Server(
            uvicorn.Config(build_asgi_app(System.joined(monitor, list), "key"), log_level="warning")
        )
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
    records = (*caplog.get_records("setup"), *caplog.get_records("call"))
    assert not [one.getMessage() for one in records if one.levelno >= logging.ERROR]


@contextmanager
def held(target):
    """Make calls of a function wait until the block ends."""
    function, released = resolve_name(target), threading.Event()

    def wait_and_call(*args, **kwargs):
        assert released.wait(120)
        return function(*args, **kwargs)

    with patch(target, wait_and_call):
        try:
            yield
        finally:
            released.set()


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
    expect(page.get_by_role("combobox", name="Column")).to_be_hidden()
    click(page, "Filter")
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
    open_table(page, "rich")
    expect(page.get_by_text(re.compile("Rows 1.100 of 599"))).to_be_visible()
    expect(page.get_by_role("button", name="Add row")).to_be_disabled()
    open_table(page, "unusable")
    expect(page.get_by_text("no such table: main.gone")).to_be_visible()
    open_table(page, "orders")
    expect(page.get_by_role("columnheader", name="qty")).to_be_visible()


def test_rows_are_edited_added_and_deleted(page, shop, screenshot):
    page.get_by_role("tab", name="Tables").click()
    expect(cell(page, "customer 0")).to_be_visible()
    open_table(page, "mixed")
    expect(cell(page, str(BIG))).to_be_visible()
    edit(page, "odd", "NULL")
    expect(cell(page, "NULL")).to_have_class(re.compile("cell-null"))
    save(page)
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


@pytest.fixture
def people(request, page, shop, address):
    """Open a table of a new database."""
    db = raylite.connect(request.node.name.replace("_", "-")[5:35].strip("-"), create=True)
    db.exec("""CREATE TABLE people (id INTEGER PRIMARY KEY, name TEXT UNIQUE, note TEXT);
        INSERT INTO people VALUES (1, 'Ada', 'one'), (2, 'Barbara', 'two'), (3, 'Grace', 'Hello,\n<b>you</b>\n\nBye');
        CREATE TABLE posts (author REFERENCES people ON DELETE CASCADE, title);
        INSERT INTO posts VALUES (1, 'first'), (2, 'second'), (2, 'third')""")
    page.goto(f"{address}/database/{db.name}?tab=tables")
    expect(cell(page, "Barbara")).to_be_visible()
    return db


def names(db):
    return [name for (name,) in db.execute("SELECT name FROM people ORDER BY id").rows]


def test_edits_wait_for_save_and_commit_together(page, people, screenshot):
    cell(page, "Barbara").click()
    page.keyboard.type("z")
    cell(page, "one").click()
    expect(cell(page, "z")).to_have_class(re.compile("cell-edited"))
    assert names(people) == ["Ada", "Barbara", "Grace"]
    click(page, "Discard")
    edit(page, "Barbara", "Liskov")
    edit(page, "Ada", "Grace")
    open_table(page, "posts")
    edit(page, "first", "renamed")
    open_table(page, "people")
    expect(shown(page, "3 unsaved changes in people, posts")).to_be_visible()
    click(page, "Save")
    expect(shown(page, "Nothing was applied")).to_be_visible()
    screenshot("unsaved")
    assert not faint_texts(page)
    assert names(people) == ["Ada", "Barbara", "Grace"]
    page.once("dialog", lambda dialog: dialog.dismiss())
    with page.expect_event("dialog") as leaving:
        page.evaluate("setTimeout(() => location.reload())")
    assert leaving.value.type == "beforeunload"
    cell(page, "Grace").first.dblclick()
    page.keyboard.type("Lovelace")
    page.keyboard.press("Tab")
    page.keyboard.type("still ")
    expect(cell(page, "Lovelace")).to_be_visible()
    page.keyboard.type("open")
    save(page)
    expect(shown(page, "Nothing was applied")).to_be_hidden()
    assert names(people) == ["Lovelace", "Liskov", "Grace"]
    joined = "SELECT note, title FROM people JOIN posts ON author = id WHERE id = 1"
    assert people.execute(joined).rows == [("still open", "renamed")]


def test_delete_says_what_cascades_and_asks_again_if_that_changes(page, people, screenshot):
    select_row(page, "Barbara")
    click(page, "Delete rows")
    expect(shown(page, "This also deletes 2 rows by cascade: 2 in posts.")).to_be_visible()
    people.execute("INSERT INTO posts VALUES (2, 'late')")
    click(page, "Delete")
    expect(shown(page, "This also deletes 3 rows")).to_be_visible()
    screenshot("cascade")
    click(page, "Cancel")
    assert "Barbara" in names(people)
    click(page, "Delete rows")
    click(page, "Delete")
    expect(table_link(page, "posts")).to_have_text("posts1")
    assert names(people) == ["Ada", "Grace"]


def test_line_breaks_are_marked_and_survive_an_edit(page, people, screenshot):
    marked = cell(page, "Hello,↵<b>you</b>↵↵Bye")
    assert marked.evaluate("cell => cell.scrollHeight") <= 30
    marked.hover()
    assert page.locator(".ag-tooltip").inner_text() == "Hello,\n<b>you</b>\n\nBye"
    screenshot("line-breaks")
    marked.dblclick()
    page.locator("textarea").press("Control+End")
    for key in ("Shift+Enter", "!", "Enter"):
        page.keyboard.press(key)
    save(page)
    assert people.execute("SELECT note FROM people WHERE id = 3").rows == [("Hello,\n<b>you</b>\n\nBye\n!",)]


def test_editor_runs_the_selection_and_keeps_its_text(page, people, address, screenshot):
    script = "DELETE FROM people /* 😀 */; SELECT 41 + 1;"
    open_tab(page, "SQL")
    write_sql(page, script)
    for _ in "SELECT 41 + 1;":
        page.keyboard.press("Shift+ArrowLeft")
    page.keyboard.press("Control+Enter")
    expect(cell(page, "42")).to_be_visible()
    screenshot("selection")
    click(page, "Show query plan")
    expect(cell(page, "SCAN CONSTANT ROW")).to_be_visible()
    click(page, "Run")
    expect(cell(page, "42")).to_be_visible()
    page.reload()
    expect(page.locator(".cm-content")).to_have_text(script)
    run_sql(page, "BEGIN; UPDATE people SET name = upper(name); COMMIT; SELECT name FROM people")
    expect(cell(page, "ADA")).to_be_visible()
    assert names(people) == ["ADA", "BARBARA", "GRACE"]
    page.goto(f"{address}/database/shop?tab=sql")
    expect(page.locator(".cm-content:visible")).to_contain_text("sqlite_schema")


def test_schema_is_changed_through_forms(page, people, screenshot):
    open_tab(page, "Schema")
    for title, column, name, expected in [
        ("Create table", "", 'a "b"', 'CREATE TABLE "a ""b""" (id INTEGER PRIMARY KEY);'),
        ("Add column", "", "order", '"order" TEXT);'),
        ("Rename column", "order", "rank", '"rank" TEXT);'),
        ("Create index", "id", "by id", 'CREATE INDEX "by id" ON "a ""b""" ("id");'),
        ("Drop column", "rank", "", "(id INTEGER PRIMARY KEY);"),
        ("Rename table", "", "tags", 'CREATE TABLE "tags"'),
    ]:
        change_schema(page, title)
        if column:
            choose(page, "Column", column)
        if name:
            page.get_by_label("Name", exact=True).fill(name)
        click(page, "Apply")
        expect(shown(page, expected)).to_be_visible()
    open_table(page, "people")
    change_schema(page, "Drop table")
    screenshot("drop-table")
    click(page, "Apply")
    expect(shown(page, "would leave rows of 'posts' without their parents")).to_be_visible()
    click(page, "Cancel")
    open_table(page, "posts")
    change_schema(page, "Drop table")
    click(page, "Apply")
    expect(page.locator("nav a")).to_have_text(["people3", "tags0"])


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
    open_table(page, "made")
    open_table(page, "orders")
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
    page.get_by_role("link", name="raylite").click()
    expect(cell(page, "shop").first).to_be_visible()
    page.get_by_role("link", name="shop").first.click()
    page.wait_for_url("**/database/shop/*")


def test_mistake_is_found_previewed_and_undone(page, shop, address, screenshot):
    db = raylite.connect("tenant-acme", create=True)
    db.exec(
        """CREATE TABLE alembic_version (version_num TEXT PRIMARY KEY);
        CREATE TABLE customers (id INTEGER PRIMARY KEY AUTOINCREMENT, name, plan);
        CREATE TABLE invoices (id INTEGER PRIMARY KEY, customer REFERENCES customers ON DELETE CASCADE, total);
        CREATE TABLE notes (text); CREATE TABLE stats (id INTEGER PRIMARY KEY, writes); INSERT INTO stats VALUES (1, 0);
        CREATE TRIGGER counted AFTER DELETE ON customers BEGIN UPDATE stats SET writes = writes + 1; END;
        INSERT INTO customers VALUES (1, 'Ada', 'pro'), (2, '<b id=mark>Grace</b>', 'free'), (3, 'Alan', NULL);
        INSERT INTO invoices VALUES (1, 1, 120.5), (2, 1, 80), (3, 2, 15)"""
    )
    (before,) = db.commits(limit=1)
    db.execute("DELETE FROM customers WHERE id < 3")
    db.exec("INSERT INTO notes VALUES ('a newer note'); UPDATE stats SET writes = 10")
    page.set_viewport_size({"width": 1366, "height": 768})
    page.goto(f"{address}/database/tenant-acme?tab=time-travel")
    commits, dialog = (
        page.get_by_role("group", name="Commits").get_by_role("button"),
        page.get_by_role("dialog"),
    )

    page.get_by_label("From (UTC time or bookmark)").fill(format_commit_time(before))
    page.keyboard.press("Enter")
    expect(shown(page, "notes: 1 row inserted")).to_be_visible()
    expect(page.locator("button[aria-current]")).to_have_count(3)
    screenshot("undo-typed-time")
    click(page, "Restore to before them")
    expect(dialog).to_contain_text("notes: 1 row deleted")
    screenshot("undo-restore-preview")
    click(page, "Cancel")

    expect(commits.nth(2)).to_contain_text("5 rows deleted, 1 updated in invoices, customers, stats")
    commits.nth(2).click()
    expect(page.locator("button[aria-current]")).to_have_count(1)
    expect(shown(page, "invoices: 3 rows deleted")).to_be_visible()
    expect(page.get_by_role("cell", name="<b id=mark>Grace</b>")).to_be_visible()
    screenshot("undo-commit")
    click(page, "Undo these changes")
    expect(dialog).to_contain_text("the row of 'stats' with id = 1 was changed by a later write")
    expect(dialog.get_by_role("button", name="Undo", exact=True)).to_be_disabled()
    screenshot("undo-conflict")
    click(page, "Leave out stats")
    expect(dialog).to_contain_text("customers: 2 rows inserted")
    assert db.execute("SELECT * FROM invoices").rows == []
    screenshot("undo-preview")
    click(page, "Undo")
    expect(shown(page, "The changes were undone, except in stats.")).to_be_visible()
    expect(table_link(page, "invoices")).to_contain_text("3")
    counts = "SELECT (SELECT count(*) FROM invoices), (SELECT count(*) FROM notes), writes FROM stats"
    assert db.execute(counts).rows == [(3, 1, 10)]
    screenshot("undo-done")
    click(page, "Reverse the undo")
    click(page, "Undo")
    expect(table_link(page, "invoices")).to_contain_text("0")
    assert db.execute(counts).rows == [(0, 1, 10)]

    for _ in range(5):
        db.execute("INSERT INTO notes VALUES ('more')")
    click(page, "Newest")
    expect(commits).to_have_count(15)
    click(page, "Older")
    expect(commits).to_have_count(len(db.commits()) - 15)
    page.set_viewport_size({"width": 360, "height": 740})
    commits.first.click()
    expect(shown(page, "The commit of")).to_be_visible()
    assert page.evaluate("document.documentElement.scrollWidth") <= 360
    raylite.delete_database(db.name)


def test_bookmark_can_be_browsed_compared_restored_and_undone(page, shop, screenshot):
    session = shop.with_session("first-primary")
    session.execute("SELECT 1")
    shop.exec("UPDATE notes SET text = 'changed' WHERE text = 'first'; INSERT INTO notes VALUES ('third')")
    page.get_by_role("tab", name="Tables").click()
    expect(cell(page, "customer 0")).to_be_visible()
    open_table(page, "notes")
    expect(cell(page, "third")).to_be_visible()
    page.get_by_label("As of").fill(session.bookmark)
    page.keyboard.press("Enter")
    expect(cell(page, "first")).to_be_visible()
    expect(page.get_by_role("button", name="Add row")).to_be_disabled()
    page.get_by_role("tab", name="Time travel").click()
    page.get_by_label("From (UTC time or bookmark)").fill(session.bookmark)
    click(page, "Compare")
    expect(page.get_by_role("cell", name="first → changed")).to_be_visible()
    screenshot("time-travel")
    click(page, "Restore to before them")
    click(page, "Restore")
    restored = page.get_by_text("The database was restored")
    expect(restored).to_be_visible()
    assert shop.prepare("SELECT text FROM notes").raw() == [["first"], ["second"]]
    first_notice = restored.inner_text()
    click(page, "Undo the restore")
    click(page, "Restore")
    expect(restored).not_to_have_text(first_notice)
    assert shop.prepare("SELECT text FROM notes").raw() == [["changed"], ["second"], ["third"]]
    click(page, "Fork from before them")
    page.get_by_label("Name of the new database").fill("earlier")
    click(page, "Fork")
    page.wait_for_url("**/database/earlier/*")
    assert raylite.connect("earlier").prepare("SELECT count(*) AS n FROM notes").first("n") == 2


def test_url_holds_the_tab_and_the_table(page, shop, address):
    expect(table_link(page, "customers")).to_have_text("customers3,000")
    expect(table_link(page, "rich")).to_have_text("richview")
    open_table(page, "mixed")
    open_tab(page, "Schema")
    path = f"{address}/database/shop/{shop.info().database_id}"
    expect(page).to_have_url(f"{path}?tab=schema&table=mixed")
    expect(cell(page, "UNIQUE")).to_be_visible()
    page.go_back()
    expect(cell(page, "even")).to_be_visible()
    page.go_forward()
    page.reload()
    expect(cell(page, "UNIQUE")).to_be_visible()
    expect(table_link(page, "mixed")).to_have_attribute("aria-current", "page")
    expect(page.locator("nav [aria-current]")).to_have_count(1)
    page.get_by_label("Find a table").fill("ORD")
    expect(page.locator("nav a")).to_have_text(["orders2"])
    click(page, "List of tables")
    expect(page.locator("nav a")).not_to_be_in_viewport()
    page.goto(f"{address}/database/shop?tab=tables&key=key&table=orders")
    expect(page.get_by_role("columnheader", name="qty")).to_be_visible()
    expect(page).to_have_url(f"{path}?tab=tables&table=orders")


def test_stale_url_says_what_is_missing(page, shop, address):
    for path, text in {
        "shop?tab=unknown": "Usage by region",
        "shop?tab=tables&table=dropped": "no such table: dropped",
        "shop?tab=tables&table=orders&column=dropped&operator=%3D&value=1": "no such column",
        "shop?tab=tables&at=never": "The table could not be read.",
    }.items():
        page.goto(f"{address}/database/{path}")
        expect(shown(page, text)).to_be_visible()
    page.get_by_label("As of").fill("")
    page.keyboard.press("Enter")
    expect(cell(page, "customer 0")).to_be_visible()


def test_foreign_key_links_to_its_parent_row(page, shop):
    open_tab(page, "SQL")
    write_sql(page, "SELECT 'kept'")
    open_table(page, "orders")
    expect(page.get_by_role("columnheader", name="id INTEGER · PK")).to_be_visible()
    expect(page.get_by_role("columnheader", name="customer INTEGER · FK customers")).to_be_visible()
    edit(page, re.compile("^2500"), "2600")
    save(page)
    cell(page, re.compile("^2600")).get_by_role("link", name="Open the row in customers").click()
    expect_first_row(page, 1, "customer 2599")
    expect(shown(page, "id is exactly 2600")).to_be_visible()
    expect(shown(page, re.compile("Rows 1.1 of 1$"))).to_be_visible()
    page.go_back()
    expect(page.get_by_role("columnheader", name="qty")).to_be_visible()
    open_tab(page, "SQL")
    expect(page.locator(".cm-content")).to_have_text("SELECT 'kept'")


def test_editor_completes_tables_and_columns(page, shop, screenshot):
    odd = "z <i>&#'é"
    open_tab(page, "SQL")
    run_sql(page, f'CREATE TABLE "{odd}" (a)')
    expect(table_link(page, odd)).to_have_text(f"{odd}0")
    editor = page.locator(".cm-content")
    for before, typed, completed in [
        ("SELECT * FROM ", "z", f'"{odd}"'),
        ("SELECT * FROM customers WHERE ", "bal", "balance"),
        ("select * from ", "cus", "customers"),
    ]:
        write_sql(page, before)
        page.keyboard.type(typed)
        expect(page.get_by_role("option").first).to_contain_text(completed.strip('"'))
        screenshot("completion")
        assert not faint_texts(page)
        page.get_by_role("option").first.click()
        expect(editor).to_have_text(before + completed)
    open_table(page, odd)
    page.reload()
    expect(page.get_by_role("columnheader", name="a", exact=True)).to_be_visible()


def test_loading_differs_from_no_data(page, shop, screenshot):
    with held("raylite.Database.usage"):
        page.reload()
        expect(statistic(page, "Size")).to_contain_text("Loading…")
        expect(page.locator(".nicegui-aggrid").first).to_contain_text("Loading…")
        expect(shown(page, re.compile("No (rows|usage|tables)", re.IGNORECASE))).to_be_hidden()
        expect(table_link(page, "orders")).to_be_visible()
        screenshot("loading")
    expect(statistic(page, "Size")).to_contain_text("kB")
    grid = page.locator(".ag-overlay:visible")
    for tab, function in {
        "Tables": "tables_tab.fetch_rows",
        "Schema": "schema_tab.read_table_schema",
        "Queries": "queries_tab.fetch_query_insights",
    }.items():
        with held(f"raylite.ui.{function}"):
            open_tab(page, tab)
            expect(grid).to_have_text("Loading…")
        expect(grid.get_by_text("Loading…")).to_be_hidden()
    open_tab(page, "Time travel")
    page.get_by_label("From (UTC time or bookmark)").fill(shop.span().newest)
    differences = page.get_by_role("region", name="Differences")
    with held("raylite.client.sync.database.Database.diff"):
        click(page, "Compare")
        expect(differences).to_have_text("Comparing…")
    expect(differences).to_have_text("No differences")


def test_database_is_created_and_its_replication_switched(page, shop):
    page.get_by_role("link", name="raylite").click()
    click(page, "Create database")
    for name, problem in {"shop": "exists", "no spaces": "letters"}.items():
        page.get_by_label("Name", exact=True).fill(name)
        click(page, "Create")
        expect(page.get_by_role("dialog")).to_contain_text(problem)
    switch = page.get_by_role("switch", name="Read replication")
    page.get_by_label("Name", exact=True).fill("fresh")
    switch.click()
    click(page, "Create")
    page.wait_for_url("**/database/fresh/*")
    fresh = raylite.connect("fresh")
    expect(shown(page, "No replicas")).to_be_visible()
    assert fresh.info().replicas == ()
    switch.click()
    expect(shown(page, "Replicas in")).to_be_visible()
    switch.click()
    click(page, "Cancel")
    expect(switch).to_be_checked()
    assert fresh.info().region in fresh.info().replicas
    switch.click()
    click(page, "Turn off")
    expect(shown(page, "No replicas")).to_be_visible()
    expect(switch).not_to_be_checked()
    assert fresh.info().replicas == ()
    open_tab(page, "Tables")
    expect(shown(page, "This database has no tables.")).to_be_visible()


def test_overview_shows_size_limits_and_usage(page, shop, address, screenshot):
    tenant = raylite.connect("tenant", create=True)
    tenant.exec("CREATE TABLE t (a)")
    tenant.prepare("INSERT INTO t VALUES (?)").run_many([[number] for number in range(1234)])
    tenant.set_limits(max_bytes=1_000_000, read_only=True, protected=True)
    usage, region = tenant.usage(), tenant.info().region
    assert usage.total.rows_written >= 1234
    written = f"{usage.total.rows_written:,}"
    page.goto(f"{address}/database/tenant")
    size = f"Size{decimal(usage.size_bytes)}{usage.size_bytes / 1e6:.0%} of the 1.0 MB limit"
    expect(statistic(page, "Size")).to_have_text(size)
    expect(statistic(page, "Access")).to_have_text("AccessRead-onlyProtected from delete and restore")
    expect(statistic(page, "Rows written")).to_have_text(f"Rows written{written}Last 24 hours")
    expect_first_row(page, "Rows written", written)
    with patch("raylite.Database.usage", side_effect=raylite.DatabaseNotFound("tenant")):
        click(page, "7 days")
        expect(shown(page, "The usage could not be read.")).to_be_visible()
    click(page, "31 days")
    choose(page, "Measure", "Rows written")
    expect(shown(page, "Rows written per day (UTC)")).to_be_visible()
    expect(statistic(page, "Rows written")).to_have_text(f"Rows written{written}Last 31 days")
    expect(page.locator(".nicegui-echart").first).to_contain_text(region)
    screenshot("limits")
    open_table(page, "t")
    edit(page, "7", "-7")
    click(page, "Save")
    expect(page.get_by_role("alert")).to_contain_text("read-only")
    assert tenant.prepare("SELECT min(a) FROM t").raw() == [[0]]


def test_overview_does_not_query_a_hibernating_database(page, shop, address):
    idle = raylite.connect("idle", create=True)
    idle.exec("CREATE TABLE t (a)")
    before, asleep = idle.usage(), msgspec.structs.replace(idle.info(), asleep=True, actors=())
    with patch("raylite.Database.info", return_value=asleep):
        page.goto(f"{address}/database/idle")
        expect(shown(page, "The database is hibernating.")).to_be_visible()
        expect(statistic(page, "Size")).to_contain_text(decimal(before.size_bytes))
        expect(shown(page, "No primary or replica is running")).to_be_visible()
    assert idle.usage().total == before.total
    open_tab(page, "Tables")
    expect(table_link(page, "t")).to_be_visible()


def test_contrast_is_measured_as_wcag_defines_it(page):
    page.set_content(
        '<p style="color: #767676">enough</p><p style="color: #777">grey</p><p style="opacity: .4">faded</p>'
        '<div style="background: #5898d4"><p style="color: white">on blue</p></div>'
    )
    assert faint_texts(page) == {"grey": 4.48, "faded": 2.85, "on blue": 3.06}


@pytest.mark.parametrize("page", ["wide", "wide-dark", "narrow", "narrow-dark"], indirect=True)
def test_every_view_is_readable_and_fits_the_window(request, page, shop, screenshot):
    width, problems = page.viewport_size["width"], {}

    def check(view, ready):
        expect(ready).to_be_visible()
        screenshot(f"{request.node.callspec.id}-{view}")
        if faint := faint_texts(page):
            problems[view] = faint
        if (needed := page.evaluate("document.documentElement.scrollWidth")) > width:
            problems[f"width of {view}"] = needed

    expect(page.locator(".nicegui-echart").last).to_contain_text("primary")
    check("overview", shown(page, "No limit set"))
    for tab in page.get_by_role("tab").all():
        expect(tab).to_be_in_viewport(ratio=0.99)
    expect(page.locator(".q-tabs__arrow:visible")).to_have_count(0)
    open_tab(page, "Tables")
    check("tables", cell(page, "customer 0"))
    if width < 1024:
        click(page, "List of tables")
        check("sidebar", table_link(page, "orders"))
    open_table(page, "orders")
    click(page, "Filter")
    check("keys", page.get_by_role("link", name="Open the row").first)
    click(page, "Add row")
    click(page, "Add")
    check("error", shown(page, "NOT NULL constraint failed"))
    click(page, "Cancel")
    open_tab(page, "Schema")
    check("schema", shown(page, "CREATE INDEX"))
    open_tab(page, "SQL")
    run_sql(page, "SELECT name, 'text', NULL, CAST(1.5 AS INTEGER) FROM customers -- comment")
    check("sql", cell(page, "customer 0"))
    open_tab(page, "Queries")
    check("queries", page.get_by_role("gridcell", name="customers").first)
    open_tab(page, "Time travel")
    check("time-travel", shown(page, "The earliest restore point"))
    open_tab(page, "Settings")
    check("settings", shown(page, "No gateway responds"))
    page.get_by_role("link", name="raylite").click()
    expect(page.get_by_role("link", name="shop").first).to_be_visible()
    check("home", page.get_by_role("alert").filter(has_text="No fault tolerance"))
    click(page, "Create database")
    check("create", shown(page, "Create a database"))
    assert not problems, str(problems)
