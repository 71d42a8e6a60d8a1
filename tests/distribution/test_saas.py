"""examples/saas, in an environment that has only raylite-client, FastAPI and a server for it."""

import base64
import json
import shutil
import socket
import subprocess
import sys
import textwrap
import threading
from contextlib import ExitStack, closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.doc_examples import examples, run
from tests.support.example_reader import reader
from tests.support.http_server import call, send, unassigned_port
from tests.support.source import ROOT

import raylite

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module", params=["local", "ray"])
def gateway(request, tmp_path_factory):
    if request.param == "local":
        yield request.getfixturevalue("local_gateway")
        return
    with reader(tmp_path_factory.mktemp("ray"), "http://127.0.0.1:1") as variables:
        port, options = unassigned_port(), {"env": variables, "timeout": 300}
        run(["raylite", "up", "--no-dashboard", "--placement", "shared", "--http", str(port)], **options)
        created = run(["raylite", "token", "create", "service", "--scope", "admin", "--json"], **options)
        yield SimpleNamespace(url=f"http://127.0.0.1:{port}", token=json.loads(created)["token"])


def tenants(gateway):
    return raylite.list_databases(f"{gateway.url}/db/tenant-*", token=gateway.token)


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(ROOT / "examples/saas", tmp_path / "saas")


@pytest.fixture
def start(gateway, client_environment, folder):
    environment = client_environment("fastapi", "uvicorn")
    assert environment.run("python", "-c", "import ray", check=False).returncode
    for name in tenants(gateway):
        raylite.delete_database(f"{gateway.url}/db/{name}", token=gateway.token)

    @contextmanager
    def start(url=gateway.url):
        with socket.create_server(("127.0.0.1", 0)) as bound:
            base = f"http://127.0.0.1:{bound.getsockname()[1]}"
            process = subprocess.Popen(
                [environment.folder / "bin/uvicorn", "app:app", "--fd", str(bound.fileno())],
                cwd=folder,
                env=environment.variables(RAYLITE_URL=url, RAYLITE_TOKEN=gateway.token),
                pass_fds=[bound.fileno()],
            )

        def request(name, route, body=None, password="long enough"):
            method, path = route.split()
            login = base64.b64encode(f"{name}:{password}".encode()).decode()
            return call(base + path, "", body, method=method, headers={"authorization": f"Basic {login}"})

        request.process = process
        with process:
            try:
                yield request
            finally:
                process.kill()

    return start


def notes_with(url, token):
    return raylite.connect(url, token=token).execute("SELECT body FROM notes").rows


def test_tenants_from_sign_up_to_deletion(gateway, start, folder):
    with start() as request:
        acme, globex = (request(name, "PUT /account")[1] for name in ("acme", "globex"))
        assert request("acme", "PUT /account", password="a stranger's")[0] == 401
        assert request("initech", "PUT /account", password="short")[0] == 422
        assert len(tenants(gateway)) == 2
        assert request("acme", "POST /notes", {"body": "anvils"}) == (200, {"id": 1})
        assert (notes_with(**acme), notes_with(**globex)) == ([("anvils",)], [])
        with pytest.raises(raylite.Unauthorized):
            notes_with(acme["url"], globex["token"])

        statuses = [request("globex", "POST /notes", {"body": "x" * 90_000})[0] for _ in range(12)]
        assert (statuses[0], statuses[-1]) == (200, 402)
        usage = request("globex", "GET /usage")[1]
        assert usage["total"]["rows_written"] >= statuses.count(200)
        assert 900_000 < usage["size_bytes"] <= 1_000_000

        undo = request("acme", "DELETE /notes")[1]
        assert request("acme", "GET /notes")[1] == []

    migration = "ALTER TABLE notes ADD COLUMN pinned DEFAULT 0; CREATE INDEX by_body ON notes (body);"
    (folder / "migrations/0002_pinned.sql").write_text(migration)
    with start() as request:
        assert request("globex", "GET /notes")[1][0]["pinned"] == 0
        assert request("globex", "POST /notes", {"body": "x" * 90_000})[0] == 402
        assert request("globex", "POST /undo", undo)[0] == 400
        assert request("acme", "POST /undo", undo)[0] == 200
        assert request("acme", "GET /notes")[1] == [{"id": 1, "body": "anvils", "pinned": 0}]

        assert request("acme", "DELETE /account")[0] == 204
        successor = request("acme", "PUT /account", password="a new owner's")[1]
        assert (notes_with(**successor), len(tenants(gateway))) == ([], 2)
        for url in (acme["url"], successor["url"]):
            with pytest.raises(raylite.Unauthorized):
                notes_with(url, acme["token"])


@contextmanager
def proxy_to(url, before_response):
    """Yield the URL of a proxy that calls a function with each request, once the gateway has performed it."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            headers = {"authorization": self.headers["authorization"]}
            with closing(send(url + self.path, "", body, method=self.command, headers=headers)) as connection:
                response = connection.getresponse()
                content = response.read()
            if not before_response(f"{self.command} {self.path} {body.decode()}"):
                self.send_response(response.status)
                self.end_headers()
                self.wfile.write(content)

        do_GET = do_POST

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


STEPS = {
    "account": "INSERT INTO accounts",
    "database": '"name":"tenant-',
    "upload": "upload_import",
    "migration": "run_import",
    "token": "/tokens",
}


@pytest.mark.parametrize("step", STEPS)
def test_sign_up_that_is_killed_after_a_step_is_finished_by_repeating_it(gateway, start, step):
    def kill_after_step(text):
        if STEPS[step] in text:
            request.process.kill()
            return request.process.wait()
        return None

    with start() as survivor:  # it starts first, so its own migration of all tenants repairs nothing
        assert survivor(step, "GET /notes")[0] == 401
        with proxy_to(gateway.url, kill_after_step) as url, start(url) as request:
            with pytest.raises(ConnectionError):
                request(step, "PUT /account")
            assert request.process.wait(10) == -9
        left = [raylite.connect(f"{gateway.url}/db/{one}", token=gateway.token) for one in tenants(gateway)]
        assert [one.info().limits.max_bytes for one in left] == ([] if step == "account" else [1_000_000])

        status, account = survivor(step, "PUT /account")
        assert status == 200
        survivor(step, "POST /notes", {"body": "hello"})
    assert notes_with(**account) == [("hello",)]
    assert (len(tenants(gateway)), len(raylite.list_tokens(account["url"], token=gateway.token))) == (1, 1)


def test_commands_and_excerpts_of_the_guide(client_environment, tmp_path):
    blocks = examples("docs/guides/tenants.md")
    source = (ROOT / "examples/saas/app.py").read_text()
    assert [
        one.code for one in blocks if one.language == "py" and textwrap.indent(one.code, "    ") not in source
    ] == []
    ports = str(unassigned_port()), str(unassigned_port())
    text = "".join(one.code for one in blocks if one.language == "sh")
    serve, service, *requests = text.replace(":8787", f":{ports[0]}").replace("8000", ports[1]).splitlines()
    shutil.copytree(ROOT / "examples/saas", tmp_path / "examples/saas")
    client = client_environment("fastapi", "uvicorn").variables()
    full = client | {"PATH": f"{Path(sys.executable).parent}:{client['PATH']}"}
    options = {"cwd": tmp_path, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with ExitStack() as stack:
        for command, variables in ((f"{serve} --port {ports[0]}", full), (service, client)):
            process = stack.enter_context(
                subprocess.Popen(["env", *command.split()], env=variables, **options)
            )
            stack.callback(process.terminate)
            assert any("http://127.0.0.1" in line for line in process.stdout)
        account, note, usage = (json.loads(run(["bash", "-c", one], timeout=60)) for one in requests)
        assert (notes_with(**account), note) == ([("Buy anvils",)], {"id": 1})
        assert usage["total"]["rows_written"]
