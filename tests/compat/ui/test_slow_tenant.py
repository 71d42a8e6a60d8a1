"""An operator finds the slow tenant by URL, copies its missing index, and downloads an earlier state."""

import sqlite3
from contextlib import closing

import pytest
from playwright.sync_api import expect
from tests.compat.ui.command import running_ui
from tests.compat.ui.steps import choose, click, expect_first_row, open_tab, shown
from tests.support.http_server import local_gateway

import raylite

pytestmark = pytest.mark.timeout(600)
SCHEMA = """CREATE TABLE customers (id INTEGER PRIMARY KEY, email UNIQUE);
CREATE TABLE invoices (id INTEGER PRIMARY KEY, customer_id INTEGER, total); INSERT INTO customers VALUES (1, 'ada')"""
FILL = """WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500000)
INSERT INTO invoices SELECT i, i % 1000, i FROM n"""
REPORT = """SELECT sum(invoices.total) AS sum_1 FROM invoices JOIN customers ON customers.id = invoices.customer_id
WHERE customers.email = ?"""


def test_slow_tenant_is_found_and_its_index_is_copied(page, tmp_path, screenshot):
    page.set_viewport_size({"width": 1366, "height": 768})
    with (
        local_gateway() as (url, tokens, *_),
        running_ui(tmp_path, "--url", url, RAYLITE_TOKEN=tokens["admin"]) as address,
    ):
        raylite.create_database("tenant-idle")
        for name, reports in {"tenant-acme": 30, "tenant-busy": 300, "tenant-slow": 5}.items():
            database = raylite.connect(name, create=True)
            database.exec(SCHEMA + f"; {FILL}" * (name == "tenant-slow"))
            for _ in range(reports):
                database.execute(REPORT, ["ada"])
        before = database.span().newest
        database.execute("DELETE FROM customers")
        raylite.usage(limit=1)  # collects the usage

        page.goto(address)
        choose(page, "Load and latency", "Last hour")
        for column, first in (("requests", "tenant-busy"), ("p95 (ms)", "tenant-slow")):
            page.get_by_role("columnheader", name=column).click()
            expect_first_row(page, "name", first)
        expect(page.get_by_role("columnheader", name="primary region")).to_be_in_viewport(ratio=1)
        screenshot("ranked-list")
        assert raylite.connect("tenant-idle").info().asleep

        page.get_by_role("link", name="tenant-slow").click()
        open_tab(page, "Queries")
        suggestion = shown(page, "CREATE INDEX")
        expect(suggestion).to_be_in_viewport(ratio=1)
        page.context.grant_permissions(["clipboard-read"])
        click(page, "Copy the suggested index")
        expect(shown(page, "Copied")).to_be_visible()
        screenshot("queries-laptop")
        database.execute(page.evaluate("navigator.clipboard.readText()"))
        click(page, "Refresh")
        expect(shown(page, "Suggested index")).to_be_hidden()

        open_tab(page, "Schema")
        page.locator(".q-btn-dropdown:visible", has_text="Download").click()
        shown(page, "An earlier state").click()
        page.get_by_label("Time or bookmark").fill("soon")
        page.keyboard.press("Enter")
        expect(shown(page, "neither a bookmark nor a valid time")).to_be_visible()
        screenshot("export-earlier-state")
        page.get_by_label("Time or bookmark").fill(before)
        with page.expect_download() as started:
            page.keyboard.press("Enter")
        with closing(sqlite3.connect(started.value.path())) as connection:
            assert connection.execute("SELECT email FROM customers").fetchall() == [("ada",)]
