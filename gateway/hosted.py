"""The HTTP API of a running cluster as an ASGI application, for a gateway or any server (docs/guides/http-api.md)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from operator import itemgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import cast

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Mount
from starlette.types import ASGIApp

from raylite.actors.service.metrics import MetricSample
from raylite.actors.service.service import ActorService
from raylite.client import lifecycle
from raylite.client.process import process
from raylite.client.regions import check_region_is_known
from raylite.client.runtime import Runtime, client_region
from raylite.gateway.databases import GatewayDatabaseManager
from raylite.gateway.embedded import LazyApplication
from raylite.gateway.hrana.routes import HranaRoutes
from raylite.gateway.http.access import Access, Rules
from raylite.gateway.http.application import application
from raylite.gateway.http.envelope import success_response
from raylite.gateway.http.gate import AdmissionMiddleware, RequestCounter
from raylite.gateway.http.origins import checked_origins, with_cors_headers
from raylite.gateway.http.ports import AllowAllAuthorizer, Authorizer
from raylite.gateway.http.shedding import SheddingMiddleware
from raylite.gateway.http.tokens import TokenAuthorizer
from raylite.gateway.partitions.reach import Reach, ReachWatch
from raylite.gateway.partitions.tracking import TrackingTransport
from raylite.gateway.websocket.connection import GatewayLayers
from raylite.gateway.websocket.route import WebSocketMiddleware
from raylite.protocol import limits
from raylite.protocol.gateways import GATEWAY_NAME_PREFIX
from raylite.protocol.system import Settings
from raylite.protocol.versions import PROTOCOL
from raylite.runtime.platform.tasks import cancel_and_wait
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.registry import GetOverview
from raylite.runtime.ports.rpc import make_actor_proxy


@asynccontextmanager
async def hosted(
    settings: Settings,
    region: str,
    spool: Path,
    *,
    rate: float = 0.0,
    count_request: RequestCounter | None = None,
    authorizer: Authorizer | None = None,
    root_token: str = "",
    is_stopping: Callable[[], bool] = lambda: False,
    allow_origins: Iterable[str] = (),
    advertise_url: str = "",
    websocket: bool = False,
    is_leaving: Callable[[], bool] = lambda: False,
    on_socket_requests: Callable[[int], None] = lambda _: None,
    on_jobs: Callable[[WorkQueue], None] = lambda _: None,
) -> AsyncGenerator[ASGIApp]:
    """Run the HTTP API on this event loop for the duration of the block, and yield its ASGI application.

    The application has four routes besides the API. `/health` always succeeds, `/ready` responds with 503
    while the process receives no route updates or reaches no quorum, `/metrics` is for Prometheus, and `/system`
    identifies the system.

    Args:
        settings: The cluster's settings.
        region: The region whose nearest replicas serve session reads.
        spool: A directory for import and export files, which nothing else may use.
        rate: The maximum number of requests per second for each client, or 0.0 for no limit.
        count_request: Counts a request against `rate`, if several processes share that limit.
        authorizer: Custom access control, which replaces raylite's API tokens.
        root_token: A token that has all rights, besides the stored ones.
        is_stopping: Ends event streams early once it returns true.
        allow_origins: The origins whose web pages may send requests.
        advertise_url: The URL at which libSQL's drivers reach this process and no other, or "".
        websocket: Whether raylite's client may send its queries on a WebSocket.
        is_leaving: Sends the clients on WebSockets elsewhere once it returns true.
        on_socket_requests: Gets the number of requests in each frame of a WebSocket.
        on_jobs: Gets the background jobs, which know their errors.
    """
    is_open = isinstance(authorizer, AllowAllAuthorizer)
    origins = checked_origins(allow_origins, local=is_open)
    runtime = Runtime(
        settings,
        peers=process.peers,
        is_in_process_system=lifecycle.uses_in_process_system(),
        transport_class=TrackingTransport,
    )
    transport = cast("TrackingTransport", runtime.transport_for_region(region))
    watch = ReachWatch(runtime.actor_client, transport.connection_at, settings.config.lease_seconds)
    databases = GatewayDatabaseManager(runtime, region)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(runtime.close)
        stack.push_async_callback(databases.open_work.close)
        jobs = WorkQueue(lambda work: stack.push_async_callback(cancel_and_wait, asyncio.create_task(work)))
        on_jobs(jobs)
        if authorizer is None:
            authorizer = tokens = TokenAuthorizer(runtime.actor_client.registry, databases, root_token)
            tokens.refresh_periodically(jobs)
        app = application(databases, authorizer, databases, spool, is_stopping)
        await stack.enter_async_context(app.router.lifespan_context(app))
        hrana = HranaRoutes(databases, authorizer, advertise_url)
        stack.callback(hrana.close)
        app.add_fast_routes(hrana.routes())
        app.router.routes.extend(hrana.other_routes())
        app.add_api_route("/health", _handle_health_check, include_in_schema=False)

        async def ready(request: Request) -> Response:
            is_ready = (
                runtime.routing_table_watcher.is_receiving_route_changes and watch.reach > Reach.NO_QUORUM
            )
            is_ready = is_ready or ("reads" in request.query_params and transport.reaches_a_replica)
            return JSONResponse({"ready": is_ready}, 200 if is_ready else 503)

        async def metrics(request: Request) -> Response:
            if not await Access(request, authorizer, "").permits(Rules.METRICS):
                return PlainTextResponse(
                    "/metrics requires a token with read access to all databases.\n", 401
                )
            return PlainTextResponse(
                format_prometheus_metrics(await _collect_metrics()), media_type="text/plain; version=0.0.4"
            )

        async def system() -> Response:
            return success_response({"id": settings.system_id, "protocol": PROTOCOL})

        app.add_api_route("/system", system, include_in_schema=False)
        app.add_api_route("/ready", ready, include_in_schema=False)
        app.add_api_route("/metrics", metrics, include_in_schema=False)
        admission = AdmissionMiddleware(
            app, authorizer, rate, local=is_open, allowed_origins=origins, count_request=count_request
        )
        shedding = SheddingMiddleware(admission, watch, transport)
        jobs.spawn(shedding.run(jobs))
        layers = GatewayLayers(
            shedding, admission, authorizer, databases, databases.open_work, is_leaving, on_socket_requests
        )
        outer = WebSocketMiddleware(shedding, layers, origins, local=is_open) if websocket else shedding
        yield with_cors_headers(outer, origins)


def own_application(
    *,
    region: str | None = None,
    rate: float = 0.0,
    authorizer: Authorizer | None = None,
    allow_origins: Iterable[str] = (),
    websocket: bool = False,
) -> Starlette:
    """Create the HTTP API as an ASGI application, to mount in FastAPI or to host in Ray Serve or another server.

    The application serves the same routes as `raylite serve`. It starts with the server, or at its first request if it
    is mounted. It then uses this process's system, which may be `raylite.local()`, or else calls `raylite.init()`.

    Args:
        region: The region whose nearest replicas serve session reads. Defaults to the region of this node.
        rate: The maximum number of requests per second for each client, or 0 for no limit.
        authorizer: Custom access control. By default, requests need a token from `raylite token create`.
        allow_origins: The other origins whose web pages may send requests, such as `https://example.com`.
        websocket: Let raylite's client send its queries on a WebSocket, which is faster. Those queries do not pass
            your HTTP middleware, and the authorizer's `request` is the handshake.

    Returns:
        A Starlette application.
    """
    origins = checked_origins(allow_origins)

    @asynccontextmanager
    async def start() -> AsyncGenerator[ASGIApp]:
        settings = await asyncio.to_thread(lifecycle.settings)
        if region:
            await check_region_is_known(settings, region)
        where = region or client_region(settings)
        with TemporaryDirectory(prefix="raylite-http-") as spool:
            async with hosted(
                settings,
                where,
                Path(spool) / "files",
                rate=rate,
                authorizer=authorizer,
                allow_origins=origins,
                websocket=websocket,
            ) as app:
                yield app

    lazy = LazyApplication(start)
    return Starlette(routes=[Mount("/", app=lazy)], lifespan=lazy.lifespan)


async def _collect_metrics() -> list[MetricSample]:
    """Collect the metrics of all actors that respond."""
    overview = await process.peers.registry.perform(GetOverview())
    requests = [
        make_actor_proxy(ActorService, process.peers.call, one, limits.ACTOR_STATUS_TIMEOUT_SECONDS).metrics()
        for one in overview.actors
        if not one.startswith(GATEWAY_NAME_PREFIX)
    ]
    answers = await asyncio.gather(*requests, return_exceptions=True)
    return [metric for one in answers if not isinstance(one, BaseException) for metric in one]


def format_prometheus_metrics(metrics: Iterable[MetricSample]) -> str:
    """Format metrics in Prometheus's text exposition format."""
    lines: list[str] = []
    for name, number, tags in sorted(metrics, key=itemgetter(0)):
        labels = ",".join([f'{key}="{value}"' for key, value in tags.items()])
        lines.append(f"{name}{{{labels}}} {float(number)!r}\n")
    return "".join(lines)


async def _handle_health_check(_: Request) -> Response:
    return JSONResponse({"alive": True})
