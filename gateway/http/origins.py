"""Decides which web pages may use a gateway from a browser."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp

from raylite.gateway.http.binding import SESSION_BOOKMARK_HEADER
from raylite.gateway.http.queries import BOOKMARK_HEADER
from raylite.protocol.errors import NotAllowed, ParameterError

ANY_ORIGIN: Final = "*"
_ORIGIN_PATTERN: Final = re.compile(r"[a-z][a-z0-9+.-]*://[^/?#@*\s]+")
_FOREIGN_ORIGIN_MESSAGE: Final = (
    "the gateway does not accept browser requests from pages of another origin. Nothing was run. "
    "To admit that origin, use `raylite serve --allow-origin` on a cluster node."
)


def checked_origins(origins: Iterable[str], *, local: bool = False) -> tuple[str, ...]:
    """Return origins as browsers write them. `local` means that the gateway runs without tokens."""
    found = []
    for given in [origins] if isinstance(origins, str) else origins:
        origin = given.lower().removesuffix("/")
        if origin != ANY_ORIGIN and not _ORIGIN_PATTERN.fullmatch(origin):
            raise ParameterError(
                f"{given!r} is not an origin", "Give a scheme and host, as in https://example.com."
            )
        found.append(origin.removesuffix(":443" if origin.startswith("https:") else ":80"))
    if local and ANY_ORIGIN in found:
        raise NotAllowed(
            "admitting every web page without a token", "Name the origins, or omit `--insecure`."
        )
    return tuple(found)


def with_cors_headers(application: ASGIApp, origins: Collection[str]) -> ASGIApp:
    """Wrap an application so that browsers let the pages of these origins read its responses."""
    if not origins:
        return application
    return CORSMiddleware(
        application,
        allow_origins=[*origins],
        allow_methods=["*"],
        allow_headers=["*"],
        allow_credentials=ANY_ORIGIN not in origins,
        expose_headers=[BOOKMARK_HEADER, SESSION_BOOKMARK_HEADER, "retry-after"],
    )


def browser_refusal(headers: Mapping[bytes, bytes], origins: Collection[str], *, local: bool) -> str:
    """Return why a request may be a foreign page's misuse of its visitor's access, or "".

    That access is a cookie, or with `local` the visitor's machine. CORS alone would only hide the response.
    """
    host = headers.get(b"host", b"").decode("latin-1")
    # Any other name may have resolved to another machine when the page was loaded (DNS rebinding).
    if local and not _names_loopback(host):
        return (
            "the gateway runs without tokens, so the Host header must be localhost or a loopback address. "
            "Nothing was run."
        )
    origin = headers[b"origin"].decode("latin-1") if b"origin" in headers else None
    site = headers.get(b"sec-fetch-site")
    if origin is None and site is None:
        return ""
    # A browser never adds one itself.
    has_token = headers.get(b"authorization", b"").lower().startswith(b"bearer ")
    if origin in origins or (ANY_ORIGIN in origins and has_token):
        return ""
    # Browsers send Sec-Fetch-Site only over HTTPS and to loopback.
    checks_origin = local or (site is None and b"cookie" in headers and not has_token)
    if site in (b"cross-site", b"same-site") or (
        checks_origin and origin not in (None, f"http://{host}", f"https://{host}")
    ):
        return _FOREIGN_ORIGIN_MESSAGE
    return ""


def websocket_refusal(headers: Mapping[bytes, bytes], origins: Collection[str], *, local: bool) -> str:
    """Do the same for a handshake. Browsers apply no CORS to it, so its origin must be the gateway's or be named."""
    host = headers.get(b"host", b"").decode("latin-1")
    named = {f"http://{host}", f"https://{host}", *origins} - {ANY_ORIGIN}
    if b"origin" in headers and headers[b"origin"].decode("latin-1") not in named:
        return _FOREIGN_ORIGIN_MESSAGE
    return browser_refusal(headers, origins, local=local)


@lru_cache(16)
def _names_loopback(host: str) -> bool:
    try:
        name = (urlsplit(f"//{host}").hostname or "").rstrip(".")
        return name == "localhost" or ip_address(name).is_loopback
    except ValueError:
        return False
