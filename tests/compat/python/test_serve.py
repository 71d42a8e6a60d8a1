"""raylite behind Ray Serve's own HTTP: D1's protocols as a deployment, and the example."""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

import raylite
from raylite import http
from raylite.actors.cluster import nodes
from raylite.protocol.tokens import Scope

EXAMPLES = Path(__file__).parents[3] / "examples"
pytestmark = pytest.mark.filterwarnings("ignore")  # Serve's


@pytest.fixture(scope="module")
def url(serve: Any) -> str:
    """Where it listens."""
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        port = found.getsockname()[1]
    serve.start(http_options={"host": "127.0.0.1", "port": port})
    return f"http://127.0.0.1:{port}"


def post(url: str, body: object = None, token: str = "") -> Any:
    headers = {"content-type": "application/json", "authorization": f"Bearer {token}"}
    request = urllib.request.Request(url, json.dumps(body).encode(), headers, method="POST")
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.load(answer)


def test_d1s_protocols_as_a_deployment(serve: Any, url: str, database: raylite.Database) -> None:
    class D1:
        pass

    ingress = serve.ingress(http.application())(D1)
    deployment = serve.deployment(ray_actor_options={"num_cpus": 0})(ingress)
    token = raylite.create_token("serve", Scope.WRITE, database.name).token
    serve.run(deployment.bind(), name="d1", route_prefix="/")
    try:
        query = f"{url}/d1/{database.name}/query"
        post(query, {"sql": "INSERT INTO t VALUES (1, 2)"}, token)
        assert post(query, {"sql": "SELECT * FROM t"}, token)["results"] == [{"client": 1, "n": 2}]
        with pytest.raises(urllib.error.HTTPError, match="401"):
            post(query, {"sql": "SELECT 1"}, "nothing")
    finally:
        serve.delete("d1")
        raylite.revoke_token("serve")


def test_the_example_counts(serve: Any, url: str, system: Path, database: raylite.Database) -> None:
    around = {**os.environ, "RAYLITE_DATA": str(system), "RAY_ADDRESS": nodes.address()}
    line = [sys.executable, str(EXAMPLES / "serve_app.py"), f"{database.name}-counters"]
    process = subprocess.Popen(line, env=around, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        first = _once_served(process, f"{url}/visits")
        assert [post(f"{url}/visits") for _ in range(5)] == [first + n for n in range(1, 6)]
    finally:
        process.terminate()
        process.wait(30)
        serve.delete("default")


def test_asynchronous_inference_has_its_queue_here(serve: Any, url: str, database: raylite.Database) -> None:
    schema: Any = importlib.import_module("ray.serve.schema")
    consumer: Any = importlib.import_module("ray.serve.task_consumer")
    jobs = f"{database.name}-jobs"
    config = schema.TaskProcessorConfig(
        queue_name="squares", adapter="raylite.serve.TaskQueue", adapter_config={"database": jobs}
    )

    class Squares:
        @consumer.task_handler(name="square")  # type: ignore[untyped-decorator]  # Ray's
        def square(self, number: int) -> int:
            return number**2

    deployment = serve.deployment(num_replicas=2, ray_actor_options={"num_cpus": 0})
    serve.run(
        deployment(consumer.task_consumer(task_processor_config=config)(Squares)).bind(), name="squares"
    )
    try:
        queue = consumer.instantiate_adapter_from_config(config)
        tasks = [queue.enqueue_task_sync("square", [number]).id for number in range(20)]
        deadline = time.monotonic() + 60
        while queue.get_metrics_sync().get("SUCCESS", 0) < len(tasks):
            assert time.monotonic() < deadline, queue.get_metrics_sync()
            time.sleep(0.1)
        found = [queue.get_task_status_sync(task).result for task in tasks]
        assert found == [number**2 for number in range(20)]
    finally:
        serve.delete("squares")


def _once_served(process: subprocess.Popen[bytes], url: str) -> int:
    deadline = time.monotonic() + 90
    while time.monotonic() < deadline:
        assert process.poll() is None
        with contextlib.suppress(OSError):
            return int(post(url))
        time.sleep(0.2)  # a port that opens tells nobody
    pytest.fail("the example does not answer")
