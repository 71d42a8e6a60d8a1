"""The cookie in which Django carries the bookmark of a user's writes. Its `owner` is a tenant or an alias."""

from __future__ import annotations

from typing import Final

from django.http import HttpRequest, HttpResponseBase

_PREFIX: Final = "raylite-"
_SECONDS: Final = 3600
"""Far longer than a replica in use can lag. A user who visits many tenants must not collect cookies."""


def read_bookmark(request: HttpRequest, owner: str | None) -> str:
    """Return the request's untrusted bookmark, or ""."""
    return request.COOKIES.get(f"{_PREFIX}{owner}", "")


def store_bookmark(request: HttpRequest, response: HttpResponseBase, owner: str | None, written: str) -> None:
    """Set the cookie after a write. A read's page stays cacheable, and cannot replace a later write's cookie."""
    if written:
        response.set_cookie(
            f"{_PREFIX}{owner}", written, _SECONDS, secure=request.is_secure(), httponly=True, samesite="Lax"
        )
