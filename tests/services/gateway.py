"""Gateways on loopback ports, in the test's own process."""

import asyncio
import socket
import threading
from contextlib import contextmanager

import uvicorn
import uvloop

import raylite
from raylite import http
from raylite.policies.tokens import Scope
from raylite.router.execution.background import background
from raylite.router.gateway import tokens


@contextmanager
def serving(application, *, on_background_loop=False):
    """Serve an ASGI application without a lifespan, as if it were mounted, and yield its URL."""
    server = uvicorn.Server(
        uvicorn.Config(application, lifespan="off", ws="none", log_config=None, timeout_graceful_shutdown=1)
    )
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as bound:
        url = f"http://127.0.0.1:{bound.getsockname()[1]}"
        if on_background_loop:
            wait = asyncio.run_coroutine_threadsafe(server.serve([bound]), background.loop).result
        else:
            thread = threading.Thread(target=uvloop.run, args=(server.serve([bound]),), daemon=True)
            thread.start()
            wait = thread.join
        try:
            yield url
        finally:
            server.should_exit = True
            wait(20)


def new_token(name, scope, database=""):
    return background.run(tokens.create(name, Scope(scope), database))[1]


@contextmanager
def local_gateway(**options):
    """Yield the URL of a gateway to a new local system, and a token for each scope."""
    with raylite.local(placement="shared"), serving(http.application(**options)) as url:
        yield url, {scope.value: new_token(scope.value, scope) for scope in Scope}
