"""`raylite serve --workers` on a real Ray node, with libSQL's driver and raylite's client."""

import json
import os
import ssl
import subprocess
from contextlib import suppress
from urllib.request import Request, urlopen

import libsql
import psutil
import pytest
from tests.cluster import upgrades
from tests.support import next_release
from tests.support.http_server import call, unassigned_port
from tests.support.waiting import wait_until

import raylite
from raylite.gateway.workers.ownership import owner_of

connect, old, url = upgrades.connect, upgrades.old, upgrades.url


@pytest.mark.timeout(500)
def test_workers_share_a_port_and_return_after_a_crash_or_an_upgrade(connect, tmp_path):
    program = upgrades.CURRENT
    port = unassigned_port()

    def run(*arguments):
        return upgrades.run(program, *map(str, arguments))

    def listening():
        found = set()
        for one in psutil.process_iter():
            with suppress(psutil.Error):
                if any(each.laddr.port == port and not each.raddr for each in one.net_connections("tcp4")):
                    found.add(one)
        return found

    def wait_for_replacement(processes):
        wait_until(lambda: not any(one.is_running() for one in processes), 60)
        wait_until(lambda: len(listening()) == 3 and call(f"{url}/ready", method="GET")[0] == 200, 60)

    def write_everywhere():
        for database in databases * 5:
            connection = libsql.connect(f"{url}/db/{database.name}", auth_token=token)
            for end in (connection.rollback, connection.commit):
                connection.execute("INSERT INTO t VALUES (1)")
                end()
            connection.close()
        for handle in handles:
            handle.execute("INSERT INTO t VALUES (2)")
            with handle.transaction() as transaction:
                assert (
                    transaction.execute("DELETE FROM t WHERE (SELECT max(rowid) FROM t) = rowid").meta.changes
                    == 1
                )
        wait_until(lambda: handles[0].execute("SELECT 1").rows and handles[0].transport == "websocket", 60)

    def count_by_https():
        context = ssl.create_default_context(cafile=certificate)
        body = b'{"stmt": {"sql": "SELECT count(*) FROM t"}}'
        for database in databases * 5:
            request = Request(
                f"{url}/db/{database.name}/v1/execute", body, {"authorization": f"Bearer {token}"}
            )
            with urlopen(request, timeout=60, context=context) as response:
                assert json.load(response)["result"]["rows"][0][0]["value"] == "15"

    names = {owner_of(f"/db/tenant-{one}/", 3): f"tenant-{one}" for one in range(30)}
    databases = [connect(one, "shared") for one in names.values()]
    token = os.environ["RAYLITE_TOKEN"]
    serve = ("serve", "--every-node", "--port", port)
    (url,) = run(*serve, "--workers", 3)["serving"]
    handles = [raylite.connect(f"{url}/db/{one.name}") for one in databases]
    write_everywhere()
    status = json.loads(upgrades.start(program, "status", "--json").communicate(timeout=60)[0])
    (pid,) = (one["pid"] for one in status["actors"] if one["actor"].endswith(f":{port}"))
    actor = psutil.Process(pid)
    worker, _ = listening() - {actor}
    worker.kill()
    wait_for_replacement([worker])
    write_everywhere()
    before = listening()
    actor.kill()
    wait_for_replacement(before)
    write_everywhere()

    certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 "
        f"-subj /CN=raylite -addext subjectAltName=IP:127.0.0.1 -keyout {key} -out {certificate}"
    )
    subprocess.run(command.split(), check=True, capture_output=True, timeout=30)
    before = listening()
    (url,) = run(*serve, "--workers", 2, "--rate", 1000, "--tls-cert", certificate, "--tls-key", key)[
        "serving"
    ]
    count_by_https()
    before |= listening()
    assert len(before) == 5

    program = next_release.install(tmp_path / "new")
    run("upgrade")
    wait_until(lambda: not any(one.is_running() for one in before), 60)
    count_by_https()
    upgraded = listening()
    assert len(upgraded) == 2
    run(*serve, "--stop")
    wait_until(lambda: not any(one.is_running() for one in upgraded), 60)
