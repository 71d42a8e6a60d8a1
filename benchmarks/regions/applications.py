"""Web requests from apac, with Django's defaults and with raylite's middleware for regions, in turns.

The benchmark creates a site with `wagtail start`, and adds two views. nginx serves the site in enam and apac.
"""

from __future__ import annotations

import json
import sys
import time
from collections import defaultdict
from statistics import median
from typing import Any

from rich.console import Console
from rich.table import Table
from tests.compat.frameworks import wagtail_site as wagtail
from tests.operations import proxy
from tests.operations.machines import ADDRESS
from tests.operations.regions import LANS, NODES, Regions
from tests.support.source import ROOT
from tests.support.waiting import wait_until

from benchmarks.regions.clients import DISTANT, HOME, emit
from raylite.protocol.bookmark import Bookmark

SETTINGS = """
DATABASES = {"default": {"ENGINE": "raylite.django", "NAME": os.environ["RAYLITE_URL"] + "/db/cms"}}
DATABASES["default"] |= {"ATOMIC_REQUESTS": True, "OPTIONS": {"create": True, "placement": "shared"}}
ROOT_URLCONF = "views"
if os.environ.get("VARIANT") == "regions":
    DATABASES["default"]["OPTIONS"]["consistency"] = "first-unconstrained"
    MIDDLEWARE = [
        "raylite.django.middleware.BookmarkMiddleware",
        "raylite.django.middleware.ReplayMiddleware",
        *MIDDLEWARE,
        "raylite.django.middleware.ReadOnlyMiddleware",
    ]
    RAYLITE_WRITING_PATHS = ["/admin/"]
"""
VIEWS = """
import secrets
from cms.urls import urlpatterns
from django.contrib.auth.models import Group
from django.http import HttpResponse
from django.urls import path

def page(request):
    return HttpResponse([Group.objects.get(id=1) for _ in range(10)])

def transaction(request):
    for writes in False, True, False, True, True:
        Group.objects.create(name=secrets.token_hex()) if writes else Group.objects.get(id=1)
    return HttpResponse()

urlpatterns = [path("page", page), path("transaction", transaction), *urlpatterns]
"""
PORTS = {"defaults": 8001, "regions": 8000}
URLS = {"defaults": "http://127.0.0.1:8001", "regions": "https://127.0.0.1:8443"}
WARM_UP_ROUNDS = 1


def measure(machines: Regions, token: str, rounds: int) -> list[dict[str, Any]]:
    home, distant = machines[LANS[HOME]], machines[LANS[DISTANT]]
    distant.boot()
    environment = wagtail.create_environment(home.folder)
    site = wagtail.Site(environment, home.folder / "site", SETTINGS, {"RAYLITE_TOKEN": token})
    (site.folder / "views.py").write_text(VIEWS)

    def variables(region: str) -> dict[str, str]:
        return site.variables | {"RAYLITE_URL": f"http://{ADDRESS[NODES[region][0]]}:8787"}

    for arguments in ("migrate",), wagtail.CREATE_USER:
        home.run(environment.python, site.folder / "manage.py", *arguments, environment=variables(HOME))
    for machine, variant in (home, "regions"), (distant, "regions"), (distant, "defaults"):
        address = f"127.0.0.1:{PORTS[variant]}"
        command = [
            environment.folder / "bin/gunicorn",
            "cms.wsgi",
            "-t",
            "120",
            "-b",
            address,
            "--chdir",
            site.folder,
        ]
        machine.spawn("gunicorn", command, variables(machine.region) | {"VARIANT": variant})
        wait_until(lambda: proxy.curl(machine, f"http://{address}/page"), what="the site")  # noqa: B023
    for machine in home, distant:
        proxy.start_application_proxy(machine, {region: ADDRESS[name] for region, name in LANS.items()})
    _, output = distant.run(
        sys.executable, "-m", __name__, str(rounds), environment={"PYTHONPATH": str(ROOT)}
    )
    return [*map(json.loads, output.splitlines())]


def browse(rounds: int) -> None:
    browsers = {variant: wagtail.Browser(url, "cms") for variant, url in URLS.items()}
    for variant, browser in browsers.items():
        browser.headers["origin"] = f"{URLS[variant].partition(':')[0]}://cms.localhost"
        del browser.headers["connection"]
        browser.log_in()
    for number in range(-WARM_UP_ROUNDS, rounds):
        for variant, browser in browsers.items():
            title = f"Home {time.time()}"
            responses = {
                "django_page": browser.get("/page"),
                "django_transaction": browser.submit("/transaction"),
                "wagtail_publish": browser.publish(title),
                "wagtail_page": browser.get("/"),
            }
            assert [one.status_code for one in responses.values()] == [200, 200, 302, 200], responses
            assert title in responses["wagtail_page"].text, "the editor does not see the new page"
            if number < 0:
                continue
            for name, response in responses.items():
                emit(name=name, column=variant, ms=1000 * response.elapsed.total_seconds())
            if variant == "regions":
                before, after = (
                    Bookmark.parse(responses[one].cookies["raylite-db.default"]).sequence
                    for one in ("django_transaction", "wagtail_publish")
                )
                emit(name="wagtail_publish", column="commits", ms=after - before)


def summarize(samples: list[dict[str, Any]]) -> dict[str, dict[str, float]]:
    """Print and return the medians."""
    columns = (*URLS, "commits")
    groups: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for one in samples:
        if one["column"] in columns:
            groups[one["name"]][one["column"]].append(one["ms"])
    medians = {name: {key: round(median(row[key]), 1) for key in row} for name, row in groups.items()}
    table = Table(f"Requests from {DISTANT}, ms", *columns)
    for name, row in medians.items():
        table.add_row(name, *(str(row.get(one, "")) for one in columns))
    Console().print(table)
    return medians


if __name__ == "__main__":
    browse(int(sys.argv[1]))
