"""The list of HTTP routes, from the gateway's OpenAPI document."""

from __future__ import annotations

import re
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock

from raylite.gateway.http.application import application
from tools.reference.markdown import one_line, page, table

INTRODUCTION = """\
A running gateway serves the full OpenAPI document, with request and response schemas, at `/openapi.json`.
[The HTTP API guide](../guides/http-api.md) covers sessions and errors, and
[Tokens and access](../guides/tokens.md) the scopes."""

OTHER_ROUTES = (
    (
        "`POST /db/{database}/v2/pipeline`, `/v3/pipeline`",
        "Run requests of [Hrana](../internals/hrana.md), libSQL's protocol.",
    ),
    ("`GET /websocket`", "Open [the WebSocket](../internals/websocket.md) of raylite's own client."),
    ("`POST /db/{database}/v3/cursor`", "Run a Hrana batch, and stream its rows."),
    (
        "`GET /db/{database}/v2`, `/v3`",
        "Check that the gateway supports this version of Hrana. No token is required.",
    ),
    (
        "`POST /d1/{database}/query`, `/execute`",
        "Run the statements of a Worker's D1 binding, with or without rows.",
    ),
    ("`POST /query`, `/execute`", "The same, for the database that the `x-d1-database-id` header names."),
    (
        "`POST /d1/{database}`",
        "The same for Miniflare, which sends the binding's path in the `MF-URL` header.",
    ),
    ("`GET /system`", "Identify the system that the gateway serves. No token is required."),
    ("`GET /health`, `/ready`, `/metrics`", "Monitor the gateway and the cluster."),
)
"""The routes that the OpenAPI document does not describe."""

PREFIX = "/client/v4/accounts/{account}/d1"
_SCOPE = re.compile(r"Requires the (`\w+`) scope([^.]*)\.")


def render() -> str:
    """Return docs/reference/http.md."""
    with TemporaryDirectory() as folder:
        document = application(Mock(), Mock(), Mock(), Path(folder, "spool")).openapi()
    rows = [
        _row(method, path, f"**{operation['summary']}** {operation.get('description', '')}")
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    ]
    blocks = [
        "## REST API",
        f"`...` stands for `{PREFIX}`.",
        table(("Route", "Scope", "Purpose"), rows),
        "## Other routes",
        table(("Route", "Purpose"), OTHER_ROUTES),
    ]
    return page("HTTP routes", "the OpenAPI document and tools/reference/http.py", INTRODUCTION, *blocks)


def _row(method: str, path: str, purpose: str) -> tuple[str, str, str]:
    """Return a route's cells. Its scope moves to a column, unless a later sentence continues that thought."""
    route, purpose = f"`{method.upper()} {path.replace(PREFIX, '...')}`", one_line(purpose)
    found = _SCOPE.search(purpose)
    if not found or "that scope" in purpose:
        return route, "As described", purpose
    return route, found[1] + found[2], purpose.replace(found[0], "")
