"""Registers the endpoints of Cloudflare's REST API, each with its access rule and its OpenAPI responses."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Final

from fastapi import APIRouter, Depends
from fastapi.security import HTTPBearer
from pydantic import BaseModel
from starlette.responses import JSONResponse, Response

from raylite.gateway.http.access import Rules
from raylite.gateway.http.envelope import Failed
from raylite.gateway.http.guard import EndpointGuard
from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.tokens import Rule

API_BASE_PATH: Final = "/client/v4"
ACCOUNT_URL_PATH: Final = "/accounts/{account}/d1"
DATABASE_LIST_URL_PATH: Final = ACCOUNT_URL_PATH + "/database"
DATABASE_URL_PATH: Final = DATABASE_LIST_URL_PATH + "/{database}"

_OPENAPI_BEARER_AUTH_SCHEME: Final = HTTPBearer(
    auto_error=False, description="An API token from `raylite token create --url URL`."
)
_ERROR_DESCRIPTION_BY_HTTP_STATUS: Final = {
    400: "The request or its SQL is invalid. Nothing was applied.",
    401: "The request has no API token.",
    403: "The API token is invalid, has expired, or does not permit this request.",
    404: "The database, import, export or path does not exist.",
    408: "The request body did not arrive in time. Nothing was run.",
    413: "The request body is too large. Nothing was run.",
    424: "The request may have taken effect. Check whether it did before you retry it.",
    429: "A queue is full, or the client exceeded the rate limit. Nothing was run. Try again later.",
    500: "raylite detected corrupt data and did not use it.",
    503: "The database is unavailable, or the gateway is overloaded. Nothing was run. Try again later.",
}

_OPENAPI_BINARY_BODY_SCHEMA: Final = {"schema": {"type": "string", "format": "binary"}}

EndpointHandler = Callable[..., Coroutine[Any, Any, Response]]


class EndpointRegistry:
    """Registers REST endpoints in a FastAPI router, and wraps each with authorization and auditing."""

    def __init__(self, guard: EndpointGuard) -> None:
        self._access_guard = guard
        self.router = APIRouter(prefix=API_BASE_PATH)

    def add_operation(
        self, kind: type[ops.AdminOperation[Any]], endpoint: EndpointHandler, result: type[BaseModel]
    ) -> None:
        """Register the endpoint of an administrative operation, with the route and the rule that it declares."""
        method, _, path = kind.route.partition(" ")
        base = DATABASE_URL_PATH if kind.rule.on_database else ACCOUNT_URL_PATH + kind.collection
        self.add(method, base + path, endpoint, kind.rule, result)

    def add(
        self,
        method: str,
        path: str,
        endpoint: EndpointHandler,
        rule: Rule,
        result: type[BaseModel] | None = None,
        *,
        max_body_bytes: int = limits.HTTP_ADMIN_BODY_BYTES,
        request_media_type: str = "",
        response_media_type: str = "",
    ) -> None:
        """Register an endpoint.

        Args:
            method: The HTTP method.
            path: The path below `API_BASE_PATH`.
            endpoint: The handler. Its name is the OpenAPI operation id. The first paragraph of its docstring
                is the summary, and the rest is the description.
            rule: Decides what access the endpoint requires, and how it is audited.
            result: The model of the response, or None if the response is not JSON.
            max_body_bytes: The limit on the request body, or 0 if the endpoint reads the body itself.
            request_media_type: The content type of a request body that is not JSON.
            response_media_type: The content type of a response that is not JSON.
        """
        responses: dict[int | str, dict[str, Any]] = {
            status: {"model": Failed, "description": text}
            for status, text in _ERROR_DESCRIPTION_BY_HTTP_STATUS.items()
        }
        if response_media_type:
            responses[200] = {"content": {response_media_type: _OPENAPI_BINARY_BODY_SCHEMA}}
        request_body = (
            {"requestBody": {"required": True, "content": {request_media_type: _OPENAPI_BINARY_BODY_SCHEMA}}}
            if request_media_type
            else None
        )
        summary, _, description = (inspect.getdoc(endpoint) or "").partition("\n\n")
        self.router.add_api_route(
            path,
            endpoint,
            methods=[method],
            response_model=result,
            response_class=JSONResponse if result else Response,
            operation_id=endpoint.__name__,
            summary=summary,
            description=description,
            openapi_extra=request_body,
            responses=responses,
            dependencies=[] if rule is Rules.SIGNED_URL else [Depends(_OPENAPI_BEARER_AUTH_SCHEME)],
            route_class_override=self._access_guard.make_guarded_route_class(rule, max_body_bytes),
        )
