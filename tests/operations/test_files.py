"""The shipped files, with the programs that read them. These tests start no Ray."""

import json

import pytest
from tests.operations import proxy
from tests.operations.deployment import Deployment
from tests.operations.units import PRODUCTION
from tests.support.waiting import wait_until

TOKEN = "secret"
AUTHORIZATION = "-H", f"Authorization: Bearer {TOKEN}"


def test_systemd_accepts_the_units(machines):
    head = machines["head"]
    for unit in PRODUCTION.glob("raylite-*"):
        (head.folder / unit.name).write_text(head.localize(unit.read_text()))
    head.boot()
    verify = head.spawn("verify", ["systemd-analyze", "verify", *head.folder.glob("raylite-*")])
    assert (verify.wait(60), verify.error_output.read_text()) == (0, "")


@pytest.fixture
def one_gateway(machines):
    """Of the proxy's five gateways one runs, one has no power, and three refuse connections."""
    deployment = Deployment(machines)
    deployment.start_proxy_and_bucket()
    for name in "head", "w1", "w2", "w3":
        machines[name].boot()
    command = ["raylite", "serve", "--local", "--host", machines["w1"].address, "--data", machines["w1"].data]
    machines["w1"].spawn("gateway", command, {"RAYLITE_TOKEN": TOKEN})
    wait_until(lambda: proxy.curl(deployment.lan, "http://w1:8787/health") is not None, what="the gateway")
    return deployment


def test_proxy_carries_writes_large_bodies_and_exports(one_gateway):
    lan, database = one_gateway.lan, f"{proxy.URL}/client/v4/accounts/a/d1/database/tenant-0"

    def post(route, body):
        (lan.folder / "body").write_text(json.dumps(body))
        options = "-H", "Content-Type: application/json", "--data-binary", f"@{lan.folder}/body"
        return json.loads(proxy.curl(lan, f"{database}/{route}", *AUTHORIZATION, *options))["result"]

    with one_gateway.step("four gateways are down"):
        one_gateway.start_url_client(TOKEN)

    (result,) = post("query", {"sql": "SELECT length(?) AS n", "params": ["x" * 1_500_000]})
    assert result["results"] == [{"n": 1_500_000}]

    export = post("export", {"output_format": "polling"})
    poll = {"output_format": "polling", "current_bookmark": export["at_bookmark"]}
    link = (
        export.get("result") or wait_until(lambda: post("export", poll).get("result"), what="the export")
    )["signed_url"]
    assert link.startswith(f"{proxy.URL}/")
    assert "CREATE TABLE marks" in proxy.curl(lan, link)


def test_proxy_streams_events_until_the_gateway_loses_power(one_gateway):
    lan = one_gateway.lan
    one_gateway.start_url_client(TOKEN)
    url = f"{proxy.URL}/client/v4/accounts/a/d1/database/tenant-0/watch?sql=SELECT+42+AS+answer"
    watch = lan.spawn("watch", ["curl", "-sfN", "--cacert", proxy.certificate(lan), *AUTHORIZATION, url])
    wait_until(lambda: "answer" in watch.output.read_text(), 30, what="the first event")
    one_gateway.machines["w1"].cut_power()
    assert watch.wait(60) != 0
