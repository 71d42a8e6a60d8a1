"""`raylite ui --url` in Chromium, with each kind of token, in a process that cannot import the server's libraries."""

import re
from contextlib import ExitStack
from urllib.parse import urljoin

import pytest
from playwright.sync_api import expect
from tests.compat.ui.command import running_ui
from tests.compat.ui.contrast import faint_texts
from tests.compat.ui.steps import (
    cell,
    click,
    create_token,
    download,
    edit,
    expect_first_row,
    open_tab,
    open_table,
    run_sql,
    save,
    select_row,
    shown,
)
from tests.support.http_server import local_gateway

import raylite

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        for name in ("tenant-acme", "tenant-full", "tenant-large"):
            raylite.connect(name, create=True).exec("""CREATE TABLE people (id INTEGER PRIMARY KEY, name);
                CREATE TABLE posts (author REFERENCES people ON DELETE CASCADE, body);
                INSERT INTO people VALUES (1, 'Ada'), (2, 'Grace'); INSERT INTO posts VALUES (2, '')""")
        yield made


@pytest.fixture
def open_ui(page, gateway, tmp_path):
    for name in ("ray", "numpy", "botocore"):
        (tmp_path / f"{name}.py").write_text(f"raise ModuleNotFoundError('blocked', name={name!r})")

    def start(token, path=""):
        command = running_ui(
            tmp_path, "--url", gateway[0] + path, RAYLITE_TOKEN=token, PYTHONPATH=str(tmp_path)
        )
        page.goto(stack.enter_context(command))
        assert token not in page.content()

    with ExitStack() as stack:
        yield start


def expect_no_buttons(page, *names):
    for name in names:
        expect(page.get_by_role("button", name=name)).to_have_count(0)


def test_admin_token_finds_a_full_tenant_and_manages_it(page, gateway, open_ui, screenshot):
    idle = [raylite.create_database(f"idle-{number:03}").name for number in range(100)]
    full, large = raylite.connect("tenant-full"), raylite.connect("tenant-large")
    large.execute("UPDATE posts SET body = zeroblob(1500000)")
    large.set_limits(max_bytes=10_000_000)
    full.set_limits(max_bytes=full.usage().size_bytes)
    open_ui(gateway[1]["admin"])
    expect(shown(page, re.compile("Rows 1.100 of 103"))).to_be_visible()
    click(page, "Next page")
    expect_first_row(page, "name", "tenant-acme")
    for column, first in [("size", "1.5 MB"), ("used", "100%"), ("limit", "10.0 MB")]:
        page.get_by_role("columnheader", name=column).click()
        expect(page.get_by_role("row").and_(page.locator('[row-index="0"]'))).to_contain_text(first)
    screenshot("url-list")
    assert all(raylite.connect(name).info().asleep for name in idle)
    page.get_by_label("Find a database").fill("full")
    expect_first_row(page, "name", "tenant-full")
    page.get_by_role("link", name="tenant-full").click()
    expect(cell(page, "primary")).to_be_visible()
    open_tab(page, "Settings")
    url = shown(page, "/db/tenant-full").inner_text()
    full.set_limits(protected=True)
    for size, response in [("lots", "is not a size"), ("5MB", "Saved the limits")]:
        page.get_by_label("Size limit").fill(size)
        click(page, "Save limits")
        expect(shown(page, response)).to_be_visible()
    assert full.info().limits == raylite.DatabaseLimits(5_000_000, protected=True)
    token = create_token(page, "full-app", "write")
    raylite.connect(url, token=token).execute("UPDATE posts SET body = zeroblob(100000)")
    screenshot("url-settings")
    assert not faint_texts(page)
    click(page, "Revoke")
    click(page.get_by_role("dialog"), "Revoke")
    expect(shown(page, "No tokens")).to_be_visible()
    with pytest.raises(raylite.Unauthorized):
        raylite.connect(url, token=token)
    click(page, "Delete database")
    for name, problem in [("tenant", "does not match"), ("tenant-full", "protected")]:
        page.get_by_label("Name of the database").fill(name)
        click(page, "Delete")
        expect(page.get_by_role("dialog")).to_contain_text(problem)
    full.set_limits(protected=False)
    click(page, "Delete")
    click(page, "Create database")
    page.get_by_label("Name", exact=True).fill("tenant-new")
    click(page, "Create")
    page.wait_for_url("**/database/tenant-new/*")
    assert raylite.list_databases("tenant-*") == ["tenant-acme", "tenant-large", "tenant-new"]


def test_write_token_of_a_tenant_changes_only_its_rows(page, open_ui, screenshot):
    open_ui(raylite.create_token("acme", "write", "tenant-acme").token)
    expect(page.locator(".nicegui-echart").last).to_contain_text("primary")
    expect(page.get_by_role("switch", name="Read replication")).to_be_disabled()
    expect(page.get_by_role("tab", name="Time travel")).to_have_count(0)
    screenshot("url-overview")
    open_tab(page, "Tables")
    edit(page, "Ada", "Lovelace")
    save(page)
    select_row(page, "Grace")
    click(page, "Delete rows")
    expect(shown(page, "1 row by cascade")).to_be_visible()
    click(page, "Delete")
    expect(cell(page, "Grace")).to_be_hidden()
    assert raylite.connect("tenant-acme").execute("SELECT name FROM people WHERE name > ''").rows == [
        ("Lovelace",)
    ]
    open_tab(page, "Queries")
    expect(shown(page, "CREATE INDEX")).to_be_visible()
    open_tab(page, "Settings")
    expect(shown(page, "/db/tenant-acme")).to_be_visible()
    expect_no_buttons(page, "Save limits", "Create token", "Delete database")
    screenshot("url-tenant-settings")
    page.goto(urljoin(page.url, "/database/tenant-large"))
    expect(shown(page, "denied access")).to_be_visible()


def test_read_token_only_reads(page, gateway, open_ui, screenshot):
    open_ui(gateway[1]["read"], "/db/tenant-large")
    open_table(page, "people")
    cell(page, "Ada").dblclick()
    expect(page.locator(".ag-cell-inline-editing")).to_have_count(0)
    expect(page.get_by_label("As of")).to_be_hidden()
    expect_no_buttons(page, "Add row", "Delete rows")
    screenshot("url-read")
    assert download(page, "CSV")[1].split() == [b"id,name", b"1,Ada", b"2,Grace"]
    open_tab(page, "Schema")
    expect(shown(page, "CREATE TABLE people")).to_be_visible()
    expect_no_buttons(page, "Change", "Download")
    open_tab(page, "SQL")
    run_sql(page, "DELETE FROM people")
    expect(page.locator(".bg-negative:visible")).to_contain_text("write")
    run_sql(page, "SELECT 1; SELECT 2; BEGIN; SELECT 40 + count(*) FROM people; COMMIT")
    expect(cell(page, "42")).to_be_visible()
    page.get_by_role("link", name="raylite").click()
    expect(page.get_by_role("columnheader", name="limit")).to_be_visible()
    expect_no_buttons(page, "Create database")


def test_admin_token_of_a_tenant_restores_but_does_not_fork(page, open_ui):
    open_ui(raylite.create_token("large", "admin", "tenant-large").token)
    open_table(page, "people")
    open_tab(page, "Time travel")
    page.get_by_label("From (UTC time or bookmark)").fill(raylite.connect("tenant-large").span().newest)
    expect_no_buttons(page, "Fork from before them")
    raylite.connect("tenant-large").execute("DELETE FROM people")
    click(page, "Compare")
    expect(shown(page, "2 rows deleted")).to_be_visible()
    click(page, "Restore to before them")
    click(page, "Restore")
    expect(shown(page, "The database was restored")).to_be_visible()
    open_tab(page, "Schema")
    assert b"Grace" in download(page, "Database as SQL")[1]
    assert download(page, "Database as SQLite file")[1].startswith(b"SQLite format 3")
    open_tab(page, "Settings")
    expect(page.get_by_role("listitem")).to_contain_text("large")
    expect_no_buttons(page, "Save limits")
