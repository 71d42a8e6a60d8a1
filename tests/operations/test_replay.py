"""The supplied application.conf in two regions, with the ASGI middleware. No raylite system runs."""

import json
import sys

import pytest
from tests.operations import proxy
from tests.operations.conftest import new_machines
from tests.operations.machines import ADDRESS
from tests.operations.regions import LANS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.ci

APPLICATION = """
import os, sys, uvicorn
from types import SimpleNamespace
from starlette.requests import Request
from starlette.responses import JSONResponse
from raylite.asgi import ReplayMiddleware

REGION = sys.argv[1]

async def database(scope):
    async def primary_region():  # enam has heard of a later move than apac
        return scope["path"].split("/")[1] if REGION == "apac" else "apac"
    return SimpleNamespace(_executor=SimpleNamespace(router=SimpleNamespace(primary_region=primary_region)))

async def app(scope, receive, send):
    request = Request(scope, receive)
    size = len(await request.body())
    if "power" in request.query_params and REGION == "enam":
        master = open(sys.argv[2]).read().strip()
        for worker in open(f"/proc/{master}/task/{master}/children").read().split():
            os.kill(int(worker), 9)
    url = request.url.replace(path=scope["raw_path"].decode())
    await JSONResponse([REGION, request.method, str(url), size])(scope, receive, send)

uvicorn.run(ReplayMiddleware(app, database), lifespan="off", forwarded_allow_ips="*")
"""
URL = "https://127.0.0.1:8443"


def test_request_runs_once_in_the_region_that_the_application_names(tmp_path):
    with new_machines(tmp_path, in_regions=True) as machines:
        for region in "enam", "apac":
            one = machines[LANS[region]]
            one.boot()
            one.spawn(
                "app", [sys.executable, "-c", APPLICATION, region, one.folder / "application/nginx.pid"]
            )
            proxy.start_application_proxy(one, {region: ADDRESS[name] for region, name in LANS.items()})
            wait_until(lambda one=one: proxy.curl(one, URL, "-k"), what="the application")

        def ask(path, *options):
            return json.loads(proxy.curl(one, URL + path, "-k", *options) or "null")

        (upload := one.folder / "upload").write_bytes(bytes(500_000))
        for method in "POST", "PUT", "DELETE":
            path = "/enam/a%2Fb?c=%20"
            assert ask(path, "-X", method, "--data-binary", f"@{upload}") == [
                "enam",
                method,
                URL + path,
                500_000,
            ]
        assert ask("/enam")[0] == "apac"
        for forged in (
            "X-Raylite-Replay: enam",
            "X-Raylite-Replay-Regions: apac oc",
            "X-Raylite-Replay-Regions;",
        ):
            served = [ask(f"/{primary}", "-d", "x", "-H", forged)[0] for primary in ("apac", "oc", "enam")]
            assert served == ["apac", "apac", "enam"]
        assert ask("/weur", "-d", "x") == ["apac", "POST", f"{URL}/weur", 1], "weur's proxy is down"
        assert ask("/enam?power", "-X", "PUT", "-d", "x") is None, (
            "it has run in enam, and must not run again"
        )
        with machines.cut_off("enam"):
            assert ask("/enam", "-d", "x")[0] == "apac"
