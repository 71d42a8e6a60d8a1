from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect, sync_playwright
from tests.compat.ui.browser import launched


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--pictures", action="store_true", help="Redraw the pictures that docs/pictures has.")
    parser.addoption(
        "--screenshots", metavar="FOLDER", help="Save a screenshot of each view of the data browser."
    )


@pytest.fixture(params=[(1440, 900, "light"), (360, 740, "dark")], ids=["wide", "narrow"])
def page(request: pytest.FixtureRequest) -> Iterator[Page]:
    width, height, scheme = request.param
    expect.set_options(timeout=90_000)
    with sync_playwright() as playwright:
        browser = launched(playwright)
        context = browser.new_context(viewport={"width": width, "height": height}, color_scheme=scheme)
        context.set_default_timeout(90_000)
        opened = context.new_page()
        problems: list[str] = []
        opened.on("pageerror", lambda error: problems.append(str(error)))
        yield opened
        browser.close()
        assert not problems
