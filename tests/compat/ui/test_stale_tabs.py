"""A tab in Chromium keeps its database when the name passes to another one."""

from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect
from tests.compat.ui.command import running_ui
from tests.compat.ui.steps import cell, click, edit, open_tab, shown
from tests.support.http_server import local_gateway, new_token, unassigned_port

import raylite

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def gateway():
    with local_gateway() as made:
        for name in ("tenant-15", "tenant-16"):
            raylite.connect(name, create=True).exec(
                "CREATE TABLE people (id INTEGER PRIMARY KEY, name); INSERT INTO people VALUES (1, 'Ada')"
            )
        yield made


def open_page(page, address, path):
    parts = urlsplit(address)
    page.goto(f"http://{parts.netloc}{path}&{parts.query}")


def pass_name_on():
    raylite.rename_database("tenant-15", "fifteen")
    raylite.rename_database("tenant-16", "tenant-15")


def expect_refusal(page, state):
    expect(shown(page, f"This tab's database {state}.")).to_be_visible()
    expect(page.get_by_role("tab")).to_have_count(0)
    expect(page.get_by_role("button")).to_have_count(0)


def test_tab_that_reconnects_refuses_the_namesake(page, gateway, tmp_path, screenshot):
    with running_ui(tmp_path, "--url", gateway[0], RAYLITE_TOKEN=gateway[1]["admin"]) as address:
        open_page(page, address, "/database/tenant-15?tab=settings")
        expect(shown(page, "No tokens")).to_be_visible()
        page.context.set_offline(True)
        page.evaluate("socket.io.engine.close()")
        pass_name_on()
        page.wait_for_timeout(65_000)  # the server forgets the page
        page.context.set_offline(False)
        expect_refusal(page, "is named fifteen, not tenant-15")
        screenshot("stale-tab")
        page.get_by_role("link", name="Open it as fifteen").click()
        page.wait_for_url(f"**/database/fifteen/{raylite.connect('fifteen').info().database_id}")


def test_tab_of_an_erased_database_refuses_after_a_restart_and_a_reload(page, gateway, tmp_path):
    arguments = (tmp_path, "--url", gateway[0])
    options = {"port": unassigned_port(), "RAYLITE_TOKEN": gateway[1]["admin"]}
    with running_ui(*arguments, **options) as address:
        open_page(page, address, "/database/tenant-15?tab=tables")
        expect(cell(page, "Ada")).to_be_visible()
    raylite.delete_database("tenant-15", erase=True)
    raylite.rename_database("tenant-16", "tenant-15")
    with running_ui(*arguments, **options) as address:
        page.context.new_page().goto(address)  # for the new key
        page.reload()
        expect_refusal(page, "was deleted or renamed")
        page.get_by_role("link", name="Open the other database").click()
        open_tab(page, "Tables")
        expect(cell(page, "Ada")).to_be_visible()


def test_connected_tab_neither_edits_nor_erases_the_namesake(page, gateway, tmp_path):
    with running_ui(tmp_path, "--url", gateway[0], RAYLITE_TOKEN=gateway[1]["admin"]) as address:
        open_page(page, address, "/database/tenant-15?tab=tables")
        edit(page, "Ada", "Lovelace")
        pass_name_on()
        click(page, "Save")
        expect(page.get_by_role("alert")).to_contain_text("a new database now has its name")
        open_tab(page, "Settings")
        click(page, "Delete database")
        page.get_by_label("Name of the database").fill("tenant-15")
        page.get_by_role("checkbox", name="Also erase it").click()
        click(page, "Delete")
        expect(page.get_by_role("dialog")).to_contain_text("a new database now has its name")
    for name in ("fifteen", "tenant-15"):
        assert raylite.connect(name).execute("SELECT name FROM people").rows == [("Ada",)]


def test_token_for_one_database_follows_a_rename(page, gateway, tmp_path):
    token = new_token("own", "write", "tenant-15")
    with running_ui(tmp_path, "--url", gateway[0], RAYLITE_TOKEN=token) as address:
        page.goto(address)
        expect(shown(page, "Usage by region")).to_be_visible()
        pass_name_on()
        page.reload()
        expect_refusal(page, "is named fifteen, not tenant-15")
        page.get_by_role("link", name="raylite").click()
        page.wait_for_url("**/database/fifteen/*")
        raylite.delete_database("fifteen")
        page.get_by_role("link", name="raylite").click()
        expect(shown(page, "The token's database has been deleted")).to_be_visible()
