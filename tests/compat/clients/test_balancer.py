"""libSQL's drivers behind nginx, which sends each request to the next of two gateways."""

import shutil
from contextlib import contextmanager

import libsql
import pytest
import turso_serverless
from tests.compat.clients.conftest import HERE, MODULES, free_port, node, running

import raylite
from raylite.gateway import gateway
from raylite.protocol.gateways import GatewayOptions
from raylite.router.background import background

pytestmark = pytest.mark.skipif(not shutil.which("nginx"), reason="needs nginx")


@contextmanager
def round_robin(ports, folder):
    port = free_port()
    servers = "".join(f"server 127.0.0.1:{one};" for one in ports)
    paths = "".join(
        f"{one}_temp_path {folder}/{one};" for one in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {folder}/pid; error_log stderr; events {{}} http {{ access_log off; "
        f"{paths} upstream all {{ {servers} }} "
        f"server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://all; proxy_http_version 1.1; }} }} }}"
    )
    with running(["nginx", "-e", "stderr", "-c", folder / "nginx.conf"], port, folder):
        yield f"http://127.0.0.1:{port}"


@pytest.fixture(scope="module")
def ports(gateways):
    chosen = [free_port(), free_port()]
    for port in chosen:
        options = GatewayOptions("127.0.0.1", port, "", advertised_url=f"http://127.0.0.1:{port}")
        background.run(gateway.ensure_gateways_running(options))
    return chosen


@pytest.fixture
def database(gateways, ports, tmp_path):
    with round_robin(ports, tmp_path) as url:
        yield raylite.connect(
            f"{url}/db/balanced-{url.rpartition(':')[2]}", token=gateways.token, create=True
        )


def test_typescript_transactions_need_the_advertised_url(gateways, database, tmp_path_factory):
    database.execute("CREATE TABLE t (n)")
    node("balanced.mjs", URL=f"{database.url}/", TOKEN=gateways.token)
    with (
        round_robin(gateways.ports.values(), tmp_path_factory.mktemp("nginx")) as url,
        pytest.raises(AssertionError, match="STREAM_EXPIRED"),
    ):
        node("balanced.mjs", URL=f"{url}/db/{database.name}/", TOKEN=gateways.token)


@pytest.mark.parametrize("driver", [libsql, turso_serverless])
def test_python_transactions(gateways, database, driver):
    database.execute("CREATE TABLE t (n)")
    connection = driver.connect(database.url, auth_token=gateways.token)
    with database.transaction(read_only=True) as tx:
        for number, end in enumerate([connection.commit, connection.rollback, connection.commit]):
            assert tx.execute("SELECT n FROM t").rows == []
            for _ in range(2):
                connection.execute("INSERT INTO t VALUES (?)", (number,))
            end()
    assert connection.execute("SELECT n FROM t").fetchall() == [(0,), (0,), (2,), (2,)]


def test_schema_push_keeps_child_rows_through_any_gateway(gateways, database):
    def push(url, default):
        options = "--dialect", "sqlite", "--schema", HERE / "pushed_schema.mjs"
        url = f"{url}/?authToken={gateways.token}"
        return node(MODULES / "drizzle-kit/bin.cjs", "push", *options, "--url", url, DEFAULT=default)

    push(database.url, "old")
    database.exec("INSERT INTO team (id) VALUES (1); INSERT INTO member (id, team) VALUES (1, 1)")
    assert "Changes applied" in push(database.url, "new")
    assert database.execute("SELECT id, team FROM member").rows == [(1, 1)]
