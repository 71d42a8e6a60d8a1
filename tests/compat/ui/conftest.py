from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect, sync_playwright
from tests.compat.ui.browser import launched


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--pictures", action="store_true", help="Redraw the pictures that docs/pictures has.")
    parser.addoption(
        "--screenshots", metavar="FOLDER", help="Save a screenshot of each view of the data browser."
    )


@pytest.fixture
def page(request: pytest.FixtureRequest) -> Iterator[Page]:
    """Open a window. An indirect parameter, such as `narrow-dark`, chooses its size and colour scheme."""
    window = getattr(request, "param", "wide")
    width, height = (360, 740) if "narrow" in window else (1440, 900)
    expect.set_options(timeout=90_000)
    with sync_playwright() as playwright:
        browser = launched(playwright)
        context = browser.new_context(
            viewport={"width": width, "height": height}, color_scheme="dark" if "dark" in window else "light"
        )
        context.set_default_timeout(90_000)
        opened = context.new_page()
        problems: list[str] = []
        opened.on("pageerror", lambda error: problems.append(str(error)))
        yield opened
        browser.close()
        assert not problems


@pytest.fixture
def screenshot(request, page):
    def save(name):
        if folder := request.config.getoption("--screenshots"):
            page.wait_for_timeout(600)  # for animations
            page.screenshot(path=Path(folder, f"{name}.png"))

    return save
