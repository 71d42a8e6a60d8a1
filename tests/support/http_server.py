"""Gateways on loopback ports, in the test's own process."""

import asyncio
import json
import random
import socket
import threading
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from urllib.parse import urlsplit

import uvicorn
import uvloop

import raylite
from raylite import http
from raylite.protocol.tokens import Scope
from raylite.router.background import background


@contextmanager
def serving(application, *, on_background_loop=False, websocket=False, **options):
    """Serve an ASGI application without a lifespan, as if it were mounted, and yield its URL."""
    options |= {"ws": "websockets-sansio", "ws_ping_interval": None} if websocket else {"ws": "none"}
    server = uvicorn.Server(
        uvicorn.Config(application, lifespan="off", log_config=None, timeout_graceful_shutdown=1, **options)
    )
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as bound:
        url = f"http://127.0.0.1:{bound.getsockname()[1]}"
        if on_background_loop:
            wait = asyncio.run_coroutine_threadsafe(server.serve([bound]), background.loop).result
        else:
            thread = threading.Thread(target=uvloop.run, args=(serve_and_drain(server, bound),), daemon=True)
            thread.start()
            wait = thread.join
        try:
            yield url
        finally:
            server.should_exit = True
            wait(20)


def serving_gateway(**options):
    """Serve the current system by HTTP and WebSocket."""
    return serving(http.application(websocket=True, **options), websocket=True)


async def serve_and_drain(server, bound):
    """A cancelled request can start another task, such as a rollback, which `run` would leave pending."""
    await server.serve([bound])
    for _ in range(10):
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(asyncio.sleep(0), *tasks, return_exceptions=True)


def unassigned_port():
    """Return a free port for a child process. The kernel gives no port this low to another test meanwhile."""
    for port in random.SystemRandom().sample(range(20_000, 32_000), 100):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise OSError("no port is free")


def new_token(name, scope, database=None, **options):
    return raylite.create_token(name, scope, database, **options).token


@contextmanager
def local_gateway(**options):
    """Yield the URL of a gateway to a new local system, and a token for each scope."""
    with raylite.local(placement="shared"), serving_gateway(**options) as url:
        yield url, {scope.value: new_token(scope.value, scope) for scope in Scope}


def send(url, token="", body=None, *, method="POST", headers=()):
    """Send a request, and return its connection. The caller reads the response, or not, and closes the connection."""
    parts = urlsplit(url)
    connection = HTTPConnection(parts.hostname, parts.port, timeout=60)
    headers = {"content-type": "application/json", **dict(headers)}
    if token:
        headers["authorization"] = f"Bearer {token}"
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    connection.request(method, f"{parts.path}?{parts.query}", data, headers)
    return connection


def call(url, token="", body=None, **options):
    """Return the status of a response, and its body, which is decoded if it is JSON."""
    with closing(send(url, token, body, **options)) as connection, connection.getresponse() as response:
        data = response.read()
    is_json = data and response.getheader("content-type") == "application/json"
    return response.status, json.loads(data) if is_json else data
