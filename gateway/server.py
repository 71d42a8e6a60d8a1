"""Serves the HTTP API with uvicorn, for the gateway actor and for `raylite serve --local`."""

from __future__ import annotations

import asyncio
import gc
import ipaddress
import re
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Final, NamedTuple

import uvicorn
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raylite.gateway.connection import HttpConnection
from raylite.gateway.hosted import hosted
from raylite.gateway.http.gate import RequestCounter
from raylite.gateway.http.origins import checked_origins
from raylite.gateway.http.ports import AllowAllAuthorizer
from raylite.gateway.websocket.server import WEBSOCKET_OPTIONS
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.system import Settings
from raylite.protocol.wording import count_with_noun
from raylite.runtime.platform import log
from raylite.runtime.platform.paths import node_data_directory
from raylite.runtime.platform.work_queue import WorkQueue

_ADVERTISED_URL: Final = re.compile(r"https?://([\w.-]+|\[[\w:.]+\])(:\d{1,5})?(/[\w.~:%/-]*)?", re.ASCII)
_LISTEN_BACKLOG: Final = 2048
_LISTENING_DESCRIPTORS: Final = 32
"""In each iteration, uvloop accepts one connection from each descriptor of the listening socket.

With only one descriptor, a busy gateway would leave a new connection for seconds behind another client's thousand.
"""
_GIL_SWITCH_SECONDS: Final = 0.0005
"""While a thread works for one client, the event loop waits this long after each system call. The default is 5 ms."""
_GC_THRESHOLDS: Final = (50_000, 2)
"""With 5,000, collections of the requests in flight took an eighth of the time at a peak of 2,000 requests."""
LISTEN_FAILURE_ADVICE: Final = (
    "Check that the address belongs to the gateway's node, that the port is free, "
    "and that any TLS certificate and key are valid."
)


class WorkerHooks(NamedTuple):
    """Makes a server one of several workers on a port.

    Attributes:
        number: The worker's number, from 0.
        application: Receives the requests from this server's connections.
        count_request: Counts a request against the whole gateway's rate limit.
        joined: Gets this worker's HTTP API and the listening socket. The server has connections only in its block.
    """

    number: int
    application: ASGIApp
    count_request: RequestCounter
    joined: Callable[[ASGIApp, socket.socket], AbstractAsyncContextManager[None]]


class HttpServer:
    """One gateway's server. It accepts the system's API tokens, and gives all rights to `root_token`."""

    def __init__(self, options: GatewayOptions, settings: Settings, root_token: str = "") -> None:
        self._options = options
        self._settings = settings
        self._root_token = root_token
        self._uvicorn: uvicorn.Server | None = None
        self._is_stop_announced = False
        self._recent_requests = 0
        self.jobs = WorkQueue(asyncio.create_task)  # empty until the server has started

    @property
    def state(self) -> str:
        """`starting`, `serving` or `draining`."""
        if self._uvicorn is None:
            return "starting"
        return "draining" if self._uvicorn.should_exit else "serving"

    def announce_stop(self) -> None:
        """Keep serving, but fail `/ready`, and close each connection after its next response.

        A client that is told of the close cannot lose a request in it, as it can when an idle connection is closed.
        """
        self._is_stop_announced = True

    def _with_stop_notice(self, application: ASGIApp) -> ASGIApp:
        def serve(scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:
            self._recent_requests += scope["path"] not in ("/health", "/ready")
            if not self._is_stop_announced:
                return application(scope, receive, send)

            async def send_and_close(message: Message) -> None:
                if message["type"] == "http.response.start":
                    message = {**message, "headers": [*message.get("headers", ()), (b"connection", b"close")]}
                await send(message)

            respond = JSONResponse({"ready": False}, 503) if scope["path"] == "/ready" else application
            return respond(scope, receive, send_and_close)

        return serve

    def _count_requests(self, count: int) -> None:
        self._recent_requests += count

    async def _log_summaries(self) -> None:
        log.write_detail(log.LogEvent("opened", self._options.url))
        while True:
            await asyncio.sleep(limits.LOG_SUMMARY_SECONDS)
            if self._recent_requests:
                log.write_detail(
                    log.LogEvent("last minute", count_with_noun(self._recent_requests, "request"))
                )
                self._recent_requests = 0

    def drain(self) -> bool:
        """Make `serve` return after the requests in flight. Return False if the server has not started."""
        if self._uvicorn is not None:
            self._uvicorn.should_exit = True
        return self._uvicorn is not None

    async def serve(
        self, bound: socket.socket, on_ready: Callable[[], None], worker: WorkerHooks | None = None
    ) -> None:
        """Serve requests until the server is drained. Raise `OSError` if the TLS files are not valid."""
        options = self._options
        settings = self._settings
        sys.setswitchinterval(_GIL_SWITCH_SECONDS)
        gc.set_threshold(*_GC_THRESHOLDS)
        data = node_data_directory(settings.data_dir, settings.simulated_region_names)
        async with hosted(
            settings,
            options.region,
            data
            / "gateways"
            / (f"{options.port}.{worker.number}" if worker and worker.number else str(options.port)),
            rate=options.max_requests_per_second,
            count_request=worker.count_request if worker else None,
            authorizer=AllowAllAuthorizer() if options.allows_unauthenticated else None,
            root_token=self._root_token,
            is_stopping=lambda: self.state == "draining",
            allow_origins=options.allowed_origins,
            advertise_url=options.advertised_url,
            websocket=True,
            is_leaving=lambda: self._is_stop_announced or self.state == "draining",
            on_socket_requests=self._count_requests,
            on_jobs=lambda jobs: setattr(self, "jobs", jobs),
        ) as application:
            configuration = uvicorn.Config(
                self._with_stop_notice(worker.application if worker else application),
                interface="asgi3",
                http=HttpConnection,
                server_header=False,
                lifespan="off",
                log_config=None,
                access_log=False,
                ssl_certfile=options.certificate_path or None,
                ssl_keyfile=options.private_key_path or None,
                timeout_keep_alive=limits.HTTP_KEEPALIVE_SECONDS,
                timeout_graceful_shutdown=limits.HTTP_SHUTDOWN_SECONDS,
                **WEBSOCKET_OPTIONS,
            )
            configuration.load()
            gc.freeze()  # a full collection would otherwise stall every client to visit all imported modules
            async with AsyncExitStack() as stack:
                if worker:
                    await stack.enter_async_context(worker.joined(application, bound))
                self._uvicorn = uvicorn.Server(configuration)
                copies = [stack.enter_context(bound.dup()) for _ in range(_LISTENING_DESCRIPTORS - 1)]
                stack.callback(asyncio.create_task(self._log_summaries()).cancel)
                on_ready()
                await self._uvicorn.serve(sockets=[bound, *copies])


def check_options(options: GatewayOptions) -> None:
    """Raise `Invalid` if an origin or URL is malformed, or if strangers could connect without a token."""
    checked_origins(options.allowed_origins, local=options.allows_unauthenticated)
    if options.advertised_url and not _ADVERTISED_URL.fullmatch(options.at_address("host").advertised_url):
        raise ParameterError(
            "the advertised URL is malformed",
            "Use the form http://HOST:PORT or https://HOST/PATH, without /db/NAME.",
        )
    if options.allows_unauthenticated and not is_loopback(options.host):
        raise NotAllowed(
            f"serving HTTP without tokens on the non-loopback address {options.host}",
            "Use `--host 127.0.0.1`, or omit `--insecure`.",
        )


def open_listening_socket(options: GatewayOptions) -> socket.socket:
    """Return a listening socket. Raise `OSError` if the address cannot be bound."""
    family = socket.AF_INET6 if ":" in options.host else socket.AF_INET
    return socket.create_server((options.host, options.port), family=family, backlog=_LISTEN_BACKLOG)


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach an address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
