"""Follows "Ray's dashboard" in docs/operations/monitoring.md."""

import json
import re
import time
from pathlib import Path

import psutil
import pytest
from playwright.sync_api import expect
from tests.support.computer import new_computer
from tests.support.waiting import wait_until

from raylite.protocol import limits

PICTURE = Path(__file__).parents[3] / "docs/pictures/ray-dashboard.png"
WORK = """
import raylite
shop = raylite.connect("shop")
before = shop.span().newest
shop.execute("INSERT INTO orders VALUES ('a secret')")
shop.restore(before)
shop.execute("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 30000000) SELECT max(i) FROM n")
for number in 1, 2, 3:
    raylite.create_database(f"tenant-{number}", placement="shared")
    tenant = raylite.connect(f"tenant-{number}")
    for _ in range(100 * number):
        tenant.execute("SELECT 'a secret'")
        shop.execute("INSERT INTO orders VALUES (?)", ["a secret"])
"""


@pytest.mark.timeout(900)
def test_dashboard_shows_a_failover_and_a_hosted_database(page, screenshot, request):
    with new_computer() as computer:
        url = json.loads(computer.raylite_up("--hibernate", "0"))["dashboard"]
        computer.run("raylite", "execute", "shop", "--command", "CREATE TABLE orders (item)")
        actors = json.loads(computer.run("ray", "list", "actors", "--format=json").stdout)
        psutil.Process(next(one["pid"] for one in actors if one["name"] == "primary:shop")).kill()
        (computer.home / "work.py").write_text(WORK)
        computer.run("python", "work.py")
        folder = Path(
            json.loads((computer.data / "cluster.json").read_text())["temp_dir"], "session_latest/logs"
        )

        def all_logs():
            return "".join(one.read_text() for one in sorted(folder.glob("worker-*.err")))

        def open_actor(name):
            page.get_by_role("link", name="Actors", exact=True).first.click()
            page.get_by_label("Name", exact=True).fill(name)
            row = page.get_by_role("row").filter(has_text=name).filter(has_text="ALIVE")
            row.get_by_role("link").first.click()
            page.get_by_role("tab", name="stderr").wait_for()

        token = computer.run("ray", "get-auth-token").stdout.strip()
        page.set_viewport_size({"width": 1440, "height": 1060})
        page.goto(url)
        page.get_by_role("dialog").locator("input").fill(token)
        page.get_by_role("button", name="Submit").click()
        page.get_by_role("link", name="Jobs", exact=True).click()
        expect(page.get_by_role("cell", name="raylite execute")).to_have_count(
            2
        )  # the name and the entrypoint
        screenshot("ray-jobs")

        open_actor("primary:shop")
        for text in "failover: this process replaces one that failed (crash)", "restored: to", "slow query: ":
            expect(page.locator("body")).to_contain_text(text)
        wait_until(lambda: "busiest: primary:tenant-3" in all_logs(), what="the host's summary")
        page.get_by_role("button", name="Refresh", exact=True).last.click()
        expect(page.locator("body")).to_contain_text(re.compile(r"last minute: \d+ queries.*bookmark"))
        screenshot("ray-primary")
        if request.config.getoption("--pictures"):
            page.screenshot(path=PICTURE)
        open_actor("host:enam:0")
        expect(page.locator("body")).to_contain_text(re.compile(r"busiest: primary:tenant-\d, \d+ queries"))
        screenshot("ray-host")

        # The uploads, the usage figures and the compaction that follow the last write are work too.
        earlier = ""
        for _ in range(4):
            if earlier == (earlier := all_logs()):
                break
            time.sleep(limits.LOG_SUMMARY_SECONDS + 2 * limits.METRICS_SECONDS)
        else:
            pytest.fail(f"The idle system keeps logging:\n{earlier}")
        assert "secret" not in earlier
        assert token not in earlier
