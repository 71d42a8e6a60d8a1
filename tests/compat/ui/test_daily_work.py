"""Undoing, restoring, searching and filling in forms in Chromium, in a window of 1280 pixels."""

from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect
from tests.compat.ui.command import running_ui
from tests.compat.ui.contrast import faint_texts
from tests.compat.ui.steps import (
    cell,
    change_schema,
    choose,
    click,
    edit,
    expect_first_row,
    open_tab,
    open_table,
    save,
    shown,
)
from tests.support.http_server import local_gateway

import raylite

pytestmark = pytest.mark.timeout(600)

SHOP = """CREATE TABLE customers (id INTEGER PRIMARY KEY, name);
CREATE TABLE invoices (id INTEGER PRIMARY KEY, customer REFERENCES customers ON DELETE CASCADE, total);
INSERT INTO customers VALUES (1, 'Ada'), (2, 'Grace'); INSERT INTO invoices VALUES (1, 2, 15)"""


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with (
        local_gateway() as (url, tokens),
        running_ui(tmp_path_factory.mktemp("ui"), "--url", url, RAYLITE_TOKEN=tokens["admin"]) as printed,
    ):
        yield urlsplit(printed)


@pytest.fixture
def visit(page, address):
    page.set_viewport_size({"width": 1280, "height": 800})
    return lambda path, tab="": page.goto(f"http://{address.netloc}{path}?tab={tab}&{address.query}")


def create(name, script=SHOP):
    db = raylite.connect(name, create=True)
    db.exec(script)
    return db


def commit(page, summary):
    return page.get_by_role("group", name="Commits").get_by_role("button").filter(has_text=summary)


def test_undo_never_gives_an_invoice_to_the_customer_who_took_the_id(page, visit, screenshot):
    db = create("reused")
    db.execute("DELETE FROM customers WHERE name = 'Grace'")
    assert db.execute("INSERT INTO customers (name) VALUES ('Alan') RETURNING id").rows == [(2,)]
    visit("/database/reused", "time-travel")
    commit(page, "2 rows deleted in").click()
    expect(shown(page, "invoices: 1 row deleted")).to_be_visible()
    screenshot("commit-summaries")
    assert not faint_texts(page)
    click(page, "Undo these changes")
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("cannot undo the changes")
    screenshot("undo-refused")
    expect(dialog).not_to_contain_text("Leave")
    expect(dialog.get_by_role("button", name="Undo", exact=True)).to_be_disabled()
    assert db.execute("SELECT * FROM invoices").rows == []


def test_restore_asks_again_and_reports_the_writes_that_it_did_not_list(page, visit, screenshot):
    db = create("restored")
    db.execute("DELETE FROM invoices")
    visit("/database/restored", "time-travel")
    commit(page, "1 row deleted in invoices").click()
    click(page, "Restore to before them")
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("discards all later writes")
    expect(dialog).to_contain_text("invoices: 1 row inserted")
    db.execute("INSERT INTO customers (name) VALUES ('Alan')")
    click(page, "Restore")
    expect(dialog).to_contain_text("Nothing was restored, because the data has changed")
    expect(dialog).to_contain_text("Alan")
    screenshot("restore-again")
    assert db.execute("INSERT INTO customers (name) VALUES ('Edsger') RETURNING id").rows == [(4,)]
    click(page, "Restore")
    expect(shown(page, "also discarded the writes below")).to_be_visible()
    expect(page.get_by_role("region", name="Differences")).to_contain_text("Edsger")
    screenshot("restore-discarded")
    assert db.execute("SELECT name FROM customers").rows == [("Ada",), ("Grace",)]


def test_large_database_describes_its_commits_on_request(page, visit):
    create(
        "large", "CREATE TABLE t (v);" + "INSERT INTO t VALUES (zeroblob(1900000));" * 11 + "DELETE FROM t"
    )
    visit("/database/large", "time-travel")
    expect(page.get_by_role("button", name="Describe")).to_be_visible()
    expect(commit(page, "row")).to_have_count(0)
    click(page, "Describe")
    expect(commit(page, "11 rows deleted in t")).to_be_visible()


def test_fork_from_the_earliest_restore_point_keeps_its_input(page, visit):
    create("parent")
    visit("/database/parent", "time-travel")
    earliest = shown(page, "The earliest restore point").inner_text().split()[-1]
    page.get_by_label("From (UTC time or bookmark)").fill(earliest)
    page.get_by_role("button", name="Fork from before them").dblclick()
    name = page.get_by_label("Name of the new database")
    name.fill("parent")
    name.press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("already exists")
    expect(name).to_have_value("parent")
    name.fill("child ")
    name.press("Enter")
    page.wait_for_url("**/database/child/*")


@pytest.mark.parametrize("pause_ms", [0, 400])
def test_double_click_opens_one_dialog(page, visit, pause_ms):
    visit("/")
    button = page.get_by_role("button", name="Create database")
    button.dblclick(delay=pause_ms / 2)
    page.get_by_label("Name", exact=True).fill("not valid")
    click(page, "Create")
    expect(page.get_by_role("dialog")).to_contain_text("can contain only")
    click(page, "Cancel")
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_back_returns_to_the_search_and_the_ranking(page, visit, screenshot):
    for name, max_bytes in (("Rank-a", 2_000_000), ("rank-b", 3_000_000), ("unranked", None)):
        raylite.connect(name, create=True).set_limits(max_bytes=max_bytes)
    visit("/")
    page.get_by_label("Find a database").fill(" RANK- ")
    expect(shown(page, "of 2")).to_be_visible()
    choose(page, "Load and latency", "Last hour")
    page.get_by_role("columnheader", name="limit").click()
    expect_first_row(page, "name", "rank-b")
    page.get_by_role("link", name="rank-b").click()
    header = page.get_by_role("columnheader", name="rows written")
    expect(header).to_be_in_viewport(ratio=1)
    screenshot("overview-1280")
    page.go_back()
    expect_first_row(page, "name", "rank-b")
    expect(page.get_by_label("Find a database")).to_have_value(" RANK- ")
    expect(page.get_by_role("columnheader", name="limit")).to_have_attribute("aria-sort", "descending")
    expect(shown(page, "Last hour")).to_be_visible()


def test_first_table_is_created_from_the_tables_tab(page, visit, screenshot):
    db = raylite.connect("empty", create=True)
    visit("/database/empty", "tables")
    expect(shown(page, 'Click "Create table"')).to_be_visible()
    screenshot("no-tables")
    click(page, "Create table")
    page.get_by_label("Name", exact=True).fill("notes ")
    click(page, "Apply")
    expect(page.get_by_role("button", name="Add row")).to_be_enabled()
    expect(page.get_by_role("button", name="Create table")).to_be_hidden()
    assert db.execute("SELECT name FROM sqlite_schema").rows == [("notes",)]


def test_renamed_table_does_not_cost_the_other_edits(page, visit, screenshot):
    db = create("edited")
    visit("/database/edited", "tables")
    edit(page, "Ada", "Lovelace")
    open_table(page, "invoices")
    edit(page, "15", "16")
    open_tab(page, "Schema")
    expect(shown(page, "CREATE TABLE invoices")).to_be_visible()
    change_schema(page, "Rename table")
    expect(page.get_by_role("alert")).to_contain_text("invoices has unsaved changes")
    open_tab(page, "Tables")
    open_table(page, "customers")
    db.execute("ALTER TABLE invoices RENAME TO bills")
    click(page, "Save")
    expect(page.get_by_role("alert")).to_contain_text("invoices has been renamed or dropped")
    screenshot("stranded-edits")
    click(page, "Discard in invoices")
    expect(shown(page, "1 unsaved change in customers")).to_be_visible()
    save(page)
    assert db.execute("SELECT name FROM customers").rows == [("Lovelace",), ("Grace",)]


def test_invalid_text_is_shown_and_its_download_names_it(page, visit, screenshot):
    create("latin", "CREATE TABLE t (v); INSERT INTO t VALUES ('thé'), (CAST(x'636166e9' AS TEXT))")
    visit("/database/latin", "tables")
    expect(cell(page, "caf\ufffd")).to_be_visible()
    page.locator(".q-btn-dropdown:visible", has_text="Download").click()
    page.get_by_text("CSV", exact=True).click()
    expect(shown(page, "row 2, column v")).to_be_visible()
    screenshot("invalid-text")
