"""Database URLs, and the environment variables that give their defaults."""

from __future__ import annotations

import os
import re
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

from raylite.protocol.errors import ParameterError

URL_VARIABLE: Final = "RAYLITE_URL"
TOKEN_VARIABLE: Final = "RAYLITE_TOKEN"
TRANSPORT_VARIABLE: Final = "RAYLITE_TRANSPORT"
CA_FILE_VARIABLE: Final = "RAYLITE_CA_FILE"
_URL_PATTERN: Final = re.compile(r"((?i:https?)://[^/?#@\s]+(?:/[^/?#\s]+)*?)(?:/db/([^/#=@:\s]+))?/?")


def is_url(name: object) -> bool:
    """Return whether a user has given a URL. A database's name has no colon."""
    return isinstance(name, str) and "://" in name


class DatabaseUrl(NamedTuple):
    """A gateway's URL, including the path at which it is mounted, and a database's name, a pattern or ""."""

    gateway: str
    name: str

    def __str__(self) -> str:
        return f"{self.gateway}/db/{self.name}" if self.name else self.gateway

    @classmethod
    def parse(cls, text: str) -> DatabaseUrl:
        """Split a URL. The error does not quote it, because a malformed one may contain a token."""
        found = _URL_PATTERN.fullmatch(text.strip())
        try:
            parts = urlsplit(found[1] if found else "")
            # With "..", a tenant's name could turn its database's URL into that of the whole gateway.
            if found and parts.hostname and parts.port != 0 and ".." not in unquote(parts.path).split("/"):
                return cls(found[1], found[2] or "")
        except ValueError:
            pass
        raise ParameterError(
            "the URL is not valid",
            "Use http://HOST:PORT/db/NAME or https://..., without a user, password or query. "
            f"Give the token separately, or in {TOKEN_VARIABLE}.",
        )

    @classmethod
    def parse_with_name(cls, text: str) -> DatabaseUrl:
        """Split a URL that must name a database."""
        url = cls.parse(text)
        if not url.name:
            raise ParameterError(f"the URL {url} names no database", "End it with /db/NAME.")
        return url


def database_name(name_or_url: str) -> str:
    """Return the name or pattern, without a gateway's URL."""
    return DatabaseUrl.parse(name_or_url).name if is_url(name_or_url) else name_or_url


def beside(name_or_url: str, name: str) -> str:
    """Return the name or URL of another database in the same system."""
    return str(DatabaseUrl(DatabaseUrl.parse(name_or_url).gateway, name)) if is_url(name_or_url) else name


def is_websocket_wanted() -> bool:
    """Return False if the user has asked for HTTP alone."""
    if (wanted := os.environ.get(TRANSPORT_VARIABLE) or "auto") not in ("auto", "http"):
        raise ParameterError(f"{TRANSPORT_VARIABLE} is {wanted!r}", "Set it to `auto` or `http`.")
    return wanted == "auto"


def default_url() -> str:
    """Return the URL to use if the program names no database."""
    if url := os.environ.get(URL_VARIABLE):
        return str(DatabaseUrl.parse(url))
    raise ParameterError("no database was given", f"Give its name or URL, or set {URL_VARIABLE}.")
