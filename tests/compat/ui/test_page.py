"""A real browser works with the page that `raylite ui` serves: SQL, the past, a fork."""

from __future__ import annotations

import os
import pty
import re
import socket
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from io import StringIO
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect, sync_playwright
from rich.cells import cell_len
from rich.console import Console
from rich.text import Text
from tests.compat.ui.browser import launched
from tests.compat.ui.command import running_ui
from tests.compat.ui.contrast import faint_texts
from tests.compat.ui.steps import create_token

import raylite
from raylite.files.dataset import DEMO_SCHEMA_SQL, INSERT_CITY_SQL, INSERT_COUNTRY_SQL, cities, countries

PICTURES = Path(__file__).parents[3] / "docs" / "pictures"
SHANGHAI = 1796236


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the system's data directory."""
    return tmp_path_factory.mktemp("system")


@pytest.fixture(scope="module")
def busy_system(folder: Path) -> Iterator[None]:
    """Run a system with a database that is in use in every region."""
    raylite.init(data_dir=folder, regions="enam,weur,apac")
    world = raylite.connect("world", create=True)
    world.exec(
        f"{DEMO_SCHEMA_SQL}; CREATE TABLE notes (text, data); INSERT INTO notes VALUES ('as it was', x'01')"
    )
    world.prepare(INSERT_COUNTRY_SQL).run_many(countries())
    world.prepare(INSERT_CITY_SQL).run_many(cities())
    ended = threading.Event()
    users = [threading.Thread(target=use, args=(region, ended)) for region in ("enam", "weur", "apac")]
    for user in users:
        user.start()
    yield
    ended.set()
    for user in users:
        user.join(60)
    raylite.shutdown()


@pytest.fixture(scope="module")
def address(busy_system: None, folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run `raylite ui`, and return the URL that it prints."""
    with running_ui(tmp_path_factory.mktemp("ui"), "--data", str(folder)) as url:
        yield url


def use(region: str, ended: threading.Event) -> None:
    session = raylite.connect("world", region=region).with_session()
    read = session.prepare("SELECT name FROM cities WHERE country = ? ORDER BY population DESC LIMIT 5")
    write = session.prepare("UPDATE cities SET population = population + 1 WHERE geonameid = ?")
    while not ended.wait(0.03):
        with suppress(raylite.Error):
            read.bind("DE").all()
            write.bind(SHANGHAI).run()


def picture(request: pytest.FixtureRequest, page: Page, name: str) -> None:
    path = PICTURES / f"{name}-{request.node.callspec.id}.png"
    if request.config.getoption("--pictures") and path.exists():
        time.sleep(4)  # so that charts have something to show
        page.screenshot(path=path)


@pytest.mark.parametrize("page", ["wide", "narrow-dark"], indirect=True)
def test_all_that_the_page_does(request: pytest.FixtureRequest, page: Page, address: str) -> None:
    page.goto(address)
    expect(page.get_by_text("No fault tolerance: losing one node can lose committed data.")).to_be_visible()
    page.get_by_role("link", name="world").first.click()
    expect(page.get_by_role("gridcell", name="weur").last).to_be_visible()
    for region in ("apac", "enam", "weur"):
        expect(page.locator(".nicegui-echart").first).to_contain_text(region)
        expect(page.locator(".nicegui-echart").nth(1)).to_contain_text(region)
    assert not faint_texts(page)
    picture(request, page, "copies")
    page.get_by_role("tab", name="Queries").click()
    expect(page.get_by_role("gridcell", name="SELECT name FROM cities WHERE country").first).to_be_visible()
    page.get_by_role("tab", name="Tables").click()
    expect(page.get_by_role("gridcell", name="Qarchak")).to_be_visible()
    page.get_by_role("tab", name="SQL").click()
    expect(page.locator(".cm-content")).to_be_visible()
    page.get_by_role("button", name="Run").click()
    expect(page.get_by_text("1 statement on primary:world: 5 rows returned")).to_be_visible()
    page.get_by_role("tab", name="Time travel").click()
    page.get_by_label("From (UTC time or bookmark)").fill(
        raylite.connect("world").commits(limit=1)[0].previous
    )
    page.get_by_role("button", name="Compare").click()
    expect(page.get_by_text("cities: 1 row updated")).to_be_visible()
    fork = f"copy-{request.node.callspec.id}"
    page.get_by_role("button", name="Fork from before them").click()
    page.get_by_label("Name of the new database").fill("dismissed")
    page.keyboard.press("Escape")
    expect(page.get_by_label("Name of the new database")).to_be_hidden()
    page.get_by_role("button", name="Fork from before them").click()
    page.get_by_label("Name of the new database").fill(fork)
    page.get_by_role("button", name="Fork", exact=True).click()
    page.wait_for_url(f"**/database/{fork}/*", timeout=60_000)
    with pytest.raises(raylite.Error, match="dismissed"):
        raylite.connect("dismissed")
    assert raylite.connect(fork).prepare("SELECT count(*) AS n FROM cities").first("n") == 5000
    page.get_by_role("link", name="raylite").click()
    name = f"new-{request.node.callspec.id}"
    page.get_by_role("button", name="Create database").click()
    page.get_by_label("Name", exact=True).fill(name)
    page.get_by_role("combobox", name="Primary region").click()
    page.get_by_role("option", name="weur").click()
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_text("Replicas in apac, enam, weur")).to_be_visible()
    page.get_by_role("switch", name="Read replication").click()
    page.get_by_role("button", name="Turn off").click()
    expect(page.get_by_text("No replicas")).to_be_visible()
    info = raylite.connect(name).info()
    assert (info.region, info.replicas) == ("weur", ())


def test_settings_show_a_url_and_a_token_that_work(page, address, folder, screenshot):
    with socket.create_server(("127.0.0.1", 0)) as spare:
        port = spare.getsockname()[1]
    serve = [sys.executable, "-m", "raylite.cli.main", "serve", "--port", str(port), "--data", str(folder)]
    subprocess.run(serve, check=True, timeout=200)
    page.goto(address.replace("?", "database/world?tab=settings&"))
    url = page.get_by_text("/db/world").inner_text()
    assert url == f"http://127.0.0.1:{port}/db/world"
    token = create_token(page, "app", "read")
    assert raylite.connect(url, token=token).execute("SELECT count(*) FROM cities").rows == [(5000,)]
    page.goto(address)
    expect(page.get_by_role("link", name="world")).to_have_count(2)
    screenshot("cluster-home")


@pytest.mark.parametrize(("width", "height"), [(80, 24), (160, 50)])
@pytest.mark.usefixtures("busy_system")
def test_top_fits_into_the_terminal(
    request: pytest.FixtureRequest, folder: Path, width: int, height: int
) -> None:
    lines = last_frame(folder, width, height)
    assert len(lines) <= height
    assert max(cell_len(Text.from_ansi(line).plain) for line in lines) <= width
    path = PICTURES / f"top-{width}x{height}.png"
    if request.config.getoption("--pictures") and path.exists():
        drawn = Console(record=True, width=width, file=StringIO())
        drawn.print(Text.from_ansi("\n".join(lines)))
        with sync_playwright() as playwright:
            page = launched(playwright).new_page(viewport={"width": 16 * width, "height": 26 * height})
            page.set_content(drawn.export_svg(title="raylite top"))
            page.locator("svg").first.screenshot(path=path)


def last_frame(folder: Path, width: int, height: int) -> list[str]:
    """A frame of `raylite top` that shows queries, in a terminal of this size."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (height, width))
    command = [sys.executable, "-m", "raylite.cli.main", "top", "--every", "1", "--data", str(folder)]
    environment = {**os.environ, "TERM": "xterm-256color", "COLUMNS": "", "LINES": ""}
    process = subprocess.Popen(
        command, stdin=theirs, stdout=theirs, stderr=subprocess.DEVNULL, env=environment
    )
    os.close(theirs)
    written, lines, until = b"", list[str](), time.monotonic() + 120
    while not shows_queries(lines) and time.monotonic() < until:  # a busy machine can have an idle second
        written += os.read(ours, 1 << 16)
        if len(frames := written.split(b"\x1b[H")) > 4:
            lines = frames[-2].decode().replace("\r", "").split("\n")
    os.write(ours, b"q")
    with suppress(OSError):
        while os.read(ours, 1 << 16):
            pass
    assert process.wait(30) == 0
    os.close(ours)
    assert shows_queries(lines), "\n".join(lines)
    return lines


def shows_queries(lines: list[str]) -> bool:
    return any(re.match(r"world +enam +[1-9]", Text.from_ansi(line).plain) for line in lines)
