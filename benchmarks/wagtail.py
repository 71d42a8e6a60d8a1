"""Unmodified Wagtail as one tenant by URL, beside the same site on a SQLite file in WAL mode.

Each site has one gunicorn worker, and they take turns. The gateway runs on a Ray node on the same machine.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

from rich.console import Console
from rich.table import Table
from tests.compat.frameworks import wagtail_site as wagtail

import raylite
from benchmarks.record import Recorder

FILE = 'DATABASES["default"]["OPTIONS"] = {"init_command": "PRAGMA journal_mode = WAL"}'
COUNT_REQUESTS = """
from raylite.router.remote import transport

sent, begin = [], transport.GatewayTransport._begin_attempt
transport.GatewayTransport._begin_attempt = lambda *given: sent.append(None) or begin(*given)
MIDDLEWARE.insert(0, __name__ + ".count")

def count(get_response):
    def respond(request):
        sent.clear()
        response = get_response(request)
        response["requests"] = len(sent)
        return response
    return respond
"""
ACTIONS: dict[str, Callable[[wagtail.Browser], Any]] = {
    "Home page": lambda browser: browser.get("/"),
    "Search": lambda browser: browser.get("/search/?query=home"),
    "Admin home": lambda browser: browser.get("/admin/"),
    "Edit form": lambda browser: browser.get(wagtail.EDIT_HOME_PAGE),
    "Publish": lambda browser: browser.publish(f"Home {time.time()}"),
}
WARM_UP_ROUNDS = 3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    recorder = Recorder("wagtail", parser)
    figures: dict[str, dict[str, list[float]]] = {name: defaultdict(list) for name in ACTIONS}
    with ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="raylite-bench-")))
        environment = wagtail.create_environment(folder)
        raylite.init("local", data_dir=folder / "raylite", regions=["enam"], placement="shared")
        cleanup.callback(raylite.shutdown)
        variables, browsers = wagtail.start_gateway(), []
        for kind, settings in (("file", FILE), ("url", wagtail.TENANTS + COUNT_REQUESTS)):
            site = wagtail.Site(environment, folder / kind, settings, variables)
            site.manage("migrate")
            if kind == "url":
                site.manage("create_tenant", "acme")
            site.manage(*(("with_tenant", "acme") if kind == "url" else ()), *wagtail.CREATE_USER)
            url = cleanup.enter_context(site.serving("gunicorn cms.wsgi --bind fd://{}"))
            browsers.append((kind, browser := cleanup.enter_context(wagtail.Browser(url, "acme"))))
            browser.log_in()
        for number in range(-WARM_UP_ROUNDS, recorder.arguments.rounds):
            browsers.reverse()
            for name, action in ACTIONS.items():
                for kind, browser in browsers:
                    response = action(browser)
                    assert response.status_code == (302 if name == "Publish" else 200), response
                    if number >= 0:
                        figures[name][f"{kind}_ms"].append(1000 * response.elapsed.total_seconds())
                        figures[name]["requests"] += map(int, response.headers.get_list("requests"))
    table = Table("", "Requests", "File, ms", "By URL, ms", "Ratio")
    medians = {}
    for name, row in figures.items():
        row["ratio"] = [url / file for url, file in zip(row["url_ms"], row["file_ms"], strict=True)]
        medians[name] = {
            key: round(median(row[key]), 2) for key in ("requests", "file_ms", "url_ms", "ratio")
        }
        table.add_row(name, *map(str, medians[name].values()))
    Console().print(table)
    recorder.save(actions=medians)


if __name__ == "__main__":
    main()
