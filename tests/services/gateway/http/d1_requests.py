"""Requests to Cloudflare's REST API."""

from __future__ import annotations

from typing import Any

from tests.support.d1_client import Client

D1 = "/client/v4/accounts/a/d1/database"
SHOP = f"{D1}/shop"
UUID = "01234567-89ab-cdef-0123-456789abcdef"
JSON = "application/json"


async def query(client: Client, sql: str, *params: object, **headers: str) -> Any:
    found = await client.post(f"{SHOP}/query", {"sql": sql, "params": params}, content_type=JSON, **headers)
    assert found.status == 200, found
    return found.content["result"]


def code(response: Any) -> tuple[int, int]:
    assert response.content["success"] is False
    assert response.content["result"] is None
    return response.status, response.content["errors"][0]["code"]
