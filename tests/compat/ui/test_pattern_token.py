"""Tokens for a pattern in Chromium: creating one, and using the web UI with it."""

from urllib.parse import urljoin

import pytest
from playwright.sync_api import expect
from tests.compat.ui.command import running_ui
from tests.compat.ui.contrast import faint_texts
from tests.compat.ui.steps import cell, choose, click, create_token, open_table, shown
from tests.support.http_server import local_gateway

import raylite

pytestmark = pytest.mark.timeout(600)


def test_token_for_a_pattern_is_created_and_sees_only_its_databases(page, tmp_path, screenshot):
    with local_gateway() as (url, tokens):
        for name in ("accounts", "tenant-acme"):
            raylite.connect(name, create=True).exec(
                "CREATE TABLE people (name); INSERT INTO people VALUES ('Ada')"
            )
        with running_ui(tmp_path, "--url", url, RAYLITE_TOKEN=tokens["admin"]) as address:
            page.goto(address)
            expect(page.get_by_role("link", name="Deleted databases")).to_be_visible()
            page.get_by_role("link", name="Tokens").click()
            click(page, "Create token")
            page.get_by_label("Name", exact=True).fill("support")
            choose(page, "Scope", "admin")
            page.get_by_label("Database or pattern").fill("tenant-[")
            click(page, "Create")
            expect(page.get_by_role("dialog")).to_contain_text("not a valid pattern")
            page.get_by_label("Database or pattern").fill("tenant-*")
            screenshot("pattern-form")
            click(page, "Create")
            token = page.get_by_text("raylite_").inner_text()
            click(page, "Done")
            expect(shown(page, "admin for tenant-*")).to_be_visible()
            screenshot("pattern-tokens")
            assert not faint_texts(page)
        with running_ui(tmp_path, "--url", f"{url}/db/tenant-*", RAYLITE_TOKEN=token) as address:
            page.goto(address)
            expect(page.get_by_role("link", name="tenant-acme")).to_be_visible()
            screenshot("pattern-list")
            for text in ("accounts", "Create database", "Deleted databases"):
                expect(page.get_by_text(text)).to_have_count(0)
            page.get_by_role("link", name="Tokens").click()
            derived = create_token(page, "intern", "read")
            expect(page.get_by_role("listitem")).to_have_count(2)
            assert raylite.list_databases(url, token=derived) == ["tenant-acme"]
            page.get_by_role("link", name="raylite").click()
            page.get_by_role("link", name="tenant-acme").click()
            open_table(page, "people")
            expect(cell(page, "Ada")).to_be_visible()
            page.goto(urljoin(page.url, "/database/accounts"))
            expect(shown(page, "denied access")).to_be_visible()
