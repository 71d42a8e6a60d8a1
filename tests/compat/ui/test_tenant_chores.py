"""Renaming, deleting, undeleting and erasing a database in Chromium."""

import pytest
from playwright.sync_api import expect
from tests.compat.ui.command import running_ui
from tests.compat.ui.contrast import faint_texts
from tests.compat.ui.steps import click, open_tab, shown
from tests.support.http_server import local_gateway

import raylite

pytestmark = pytest.mark.timeout(600)


def test_operator_renames_undeletes_and_erases(page, tmp_path, screenshot):
    with local_gateway() as (url, tokens):
        for name in ("acme", "globex", "initech"):
            raylite.connect(name, create=True).exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
        raylite.connect("acme").fork("acme-trial")
        for name in ("globex", "initech"):
            raylite.delete_database(name)
        dialog = page.get_by_role("dialog")
        with running_ui(tmp_path, "--url", url, RAYLITE_TOKEN=tokens["admin"]) as address:
            page.goto(address)
            page.get_by_role("link", name="acme", exact=True).click()
            open_tab(page, "Settings")
            click(page, "Rename database")
            page.get_by_label("New name").fill("acme-trial")
            click(page, "Rename")
            expect(dialog).to_contain_text("already exists")
            screenshot("rename")
            page.get_by_label("New name").fill("acme-corp")
            click(page, "Rename")
            page.wait_for_url("**/database/acme-corp/*")
            open_tab(page, "Settings")
            click(page, "Delete database")
            page.get_by_label("Name of the database").fill("acme-corp")
            page.get_by_role("checkbox", name="Also erase it").click()
            screenshot("erase-form")
            click(page, "Delete")
            expect(shown(page, "Forks, which keep their copy of the data: acme-trial")).to_be_visible()
            screenshot("erase-report")
            click(page, "Close")
            page.get_by_role("link", name="Deleted databases").click()
            expect(page.get_by_role("button", name="Erase")).to_have_count(2)
            screenshot("deleted-list")
            assert not faint_texts(page)
            page.get_by_role("button", name="Erase").last.click()
            page.get_by_label("Name of the database").fill("initech")
            click(dialog, "Erase")
            click(page, "Close")
            expect(page.get_by_role("button", name="Erase")).to_have_count(1)
            click(page, "Undelete")
            click(dialog, "Undelete")
            page.wait_for_url("**/database/globex/*")
        assert (raylite.list_databases(), raylite.list_deleted_databases()) == (["acme-trial", "globex"], [])
