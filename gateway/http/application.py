"""The ASGI application that serves Cloudflare D1's protocols.

Any server can mount it (docs/guides/d1.md).
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from fastapi import APIRouter, FastAPI
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from raylite.gateway.http.analytics.routes import GraphqlRoutes
from raylite.gateway.http.binding import D1BindingRoutes
from raylite.gateway.http.database_routes import DatabaseRoutes
from raylite.gateway.http.endpoints import EndpointRegistry
from raylite.gateway.http.envelope import error_response
from raylite.gateway.http.events import EventStreamRoutes
from raylite.gateway.http.exports import ExportRoutes
from raylite.gateway.http.guard import EndpointGuard
from raylite.gateway.http.imports import ImportRoutes
from raylite.gateway.http.operations import register_operations
from raylite.gateway.http.ports import Authorizer, DatabaseFinder, DatabaseManager
from raylite.gateway.http.queries import QueryRoutes
from raylite.gateway.http.time_travel import TimeTravelRoutes
from raylite.gateway.http.token_routes import TokenRoutes
from raylite.gateway.http.transfers import ImportExportDirectory

_OPENAPI_DESCRIPTION: Final = (
    "raylite's implementation of Cloudflare's REST API for D1. The `x-d1-bookmark` header runs a query in a session. "
    "After status 400, 401, 403 or 404, nothing was applied. After 429 or 503, the request was not run and is safe to "
    "retry. After 424, the request may have taken effect, so check whether it did before you retry it."
)


class D1Application(FastAPI):
    """A FastAPI application that documents status 400 for an invalid request, like Cloudflare's API, instead of 422.

    Attributes:
        routes_bypassing_middleware: The busiest routes, each with the fixed end of its path. They are matched first and
            bypass FastAPI's middleware, which they do not need.
    """

    routes_bypassing_middleware: Sequence[tuple[str, Route]] = ()

    def add_fast_routes(self, routes: Sequence[Route]) -> None:
        """Add POST routes that bypass FastAPI's middleware."""
        added = [(one.path.rpartition("}")[2], one) for one in routes]
        self.routes_bypassing_middleware = [*added, *self.routes_bypassing_middleware]
        self.router.routes.extend(routes)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("method") == "POST":
            path = scope["path"].removeprefix(scope.get("root_path", ""))
            for ending, route in self.routes_bypassing_middleware:
                if path.endswith(ending) and (match := route.path_regex.match(path)):
                    scope["path_params"] = scope.get("path_params", {}) | match.groupdict()
                    await route.app(scope, receive, send)
                    return
        await super().__call__(scope, receive, send)

    def openapi(self) -> dict[str, Any]:
        """Return the OpenAPI document, without FastAPI's 422 responses."""
        document = super().openapi()
        for methods in document["paths"].values():
            for operation in methods.values():
                operation["responses"].pop("422", None)
        return document


def application(
    databases: DatabaseFinder,
    authorizer: Authorizer,
    management: DatabaseManager,
    spool: Path,
    is_stopping: Callable[[], bool] = lambda: False,
) -> D1Application:
    """Create the ASGI application. It must run behind an `AdmissionMiddleware`.

    The end of the application's lifespan cancels exports and imports, removes their files, and ends event
    streams. A caller that mounts the application, or serves it without a lifespan, must enter
    `app.router.lifespan_context(app)`.

    Args:
        databases: Finds databases. Its routers must belong to the event loop that runs the application.
        authorizer: Decides which requests may proceed.
        management: Creates, changes and deletes databases.
        spool: A directory for import and export files. No other process may use it, and its content is
            deleted.
        is_stopping: Ends event streams early once it returns true. A server waits for open responses before
            it ends the lifespan.
    """
    rest = RestApi(databases, authorizer, management, spool, is_stopping)

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            await rest.close()

    async def document(request: Request) -> Response:
        prefix = request.scope.get("root_path", "").rstrip("/")
        return JSONResponse(app.openapi() | ({"servers": [{"url": prefix}]} if prefix else {}))

    # With an `openapi_url`, FastAPI would add pages that load scripts from other sites.
    app = D1Application(
        title="raylite", description=_OPENAPI_DESCRIPTION, openapi_url=None, lifespan=lifespan
    )
    app.add_route("/openapi.json", document, ["GET", "HEAD"], include_in_schema=False)
    app.include_router(rest.router)
    app.add_fast_routes(D1BindingRoutes(databases, authorizer).routes())
    app.add_exception_handler(HTTPException, _unmatched_route_response)
    return app


async def _unmatched_route_response(request: Request, error: Exception) -> Response:
    """Respond to an unknown path, or to a method that the path does not support."""
    return error_response(error)


class RestApi:
    """All endpoints of Cloudflare's REST API for D1. An instance belongs to one event loop."""

    def __init__(
        self,
        databases: DatabaseFinder,
        authorizer: Authorizer,
        management: DatabaseManager,
        spool_dir: Path,
        is_stopping: Callable[[], bool],
    ) -> None:
        self._is_closed = False
        guard = EndpointGuard(authorizer, management)
        self._directory = ImportExportDirectory(spool_dir)
        self._export_routes = ExportRoutes(management, self._directory)
        self._import_routes = ImportRoutes(management, self._directory)
        endpoints = EndpointRegistry(guard)
        DatabaseRoutes(management).register(endpoints)
        QueryRoutes(databases).register(endpoints)
        EventStreamRoutes(databases, lambda: self._is_closed or is_stopping()).register(endpoints)
        TimeTravelRoutes(management).register(endpoints)
        register_operations(endpoints, management)
        TokenRoutes(management, authorizer).register(endpoints)
        self._export_routes.register(endpoints)
        self._import_routes.register(endpoints)
        GraphqlRoutes(management, guard, authorizer).register(endpoints)
        self.router: APIRouter = endpoints.router

    async def close(self) -> None:
        """End event streams, exports and imports, and remove their files."""
        self._is_closed = True
        self._export_routes.close()
        self._import_routes.close()
        await self._directory.close()
