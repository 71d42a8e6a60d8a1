"""The tokens of the HTTP API, which grant a scope of access to one or all databases. Only their digests are stored.

A token's text is `raylite_`, its id (16 hex digits), `_` and its secret (64 hex digits). The secret is random, so a
single SHA-256 is as safe as a slow hash.
"""

from __future__ import annotations

import enum
import hashlib
import hmac
import re
from typing import Final, NamedTuple

import msgspec

from raylite.protocol.errors import ParameterError

TOKEN_ID_BYTES: Final = 8
TOKEN_SECRET_LENGTH_BYTES: Final = 32

_BEARER_TOKEN_PATTERN: Final = re.compile(
    rf"raylite_([0-9a-f]{{{2 * TOKEN_ID_BYTES}}})_([0-9a-f]{{{2 * TOKEN_SECRET_LENGTH_BYTES}}})"
)
_TOKEN_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,63}")


class Scope(enum.StrEnum):
    """The level of access that an API token grants or an HTTP request needs.

    Attributes:
        READ: List, inspect and export databases, and run queries that do not write.
        WRITE: Everything in `READ`, and queries that change rows or the schema.
        ADMIN: Everything in `WRITE`, and create, configure, import into, restore, delete and undelete databases.
    """

    READ = "read"
    WRITE = "write"
    ADMIN = "admin"

    def includes(self, other: Scope) -> bool:
        """Check whether this scope permits everything that another scope permits.

        Args:
            other: The scope that a request needs.

        Returns:
            True if this scope is the same as `other` or grants more access.
        """
        order = list(Scope)
        return order.index(self) >= order.index(other)


class Token(msgspec.Struct, frozen=True):
    """An API token as the catalogue stores it.

    Attributes:
        name: The unique name of the token's owner.
        digest: The SHA-256 of the secret.
        database_id: The only database for which the token is valid, or "" for all.
        created_us: The time of creation, as Unix time in microseconds.
        expires_us: The time of expiry, as Unix time in microseconds, or 0 for never.
    """

    token_id: str
    name: str
    digest: bytes
    scope: Scope
    database_id: str
    created_us: int
    expires_us: int = 0

    def accepts_secret(self, secret: str, now_us: int) -> bool:
        """Return whether the secret is correct and the token has not expired. The comparison takes constant time."""
        same = hmac.compare_digest(self.digest, secret_digest(secret))
        return same and not 0 < self.expires_us <= now_us


def format_token(token_id: str, secret: str) -> str:
    """Return the text that a client sends as its bearer token."""
    return f"raylite_{token_id}_{secret}"


def parse_token(text: str) -> tuple[str, str] | None:
    """Return the id and the secret in a bearer token, or None if the text is malformed."""
    found = _BEARER_TOKEN_PATTERN.fullmatch(text)
    return None if found is None else (found[1], found[2])


def secret_digest(secret: str) -> bytes:
    """Return the SHA-256 of a token's secret, which is stored instead of the secret."""
    return hashlib.sha256(secret.encode()).digest()


def checked_token_name(text: str) -> str:
    """Return `text` if it is a valid token name. Otherwise raise `ParameterError`."""
    if _TOKEN_NAME_PATTERN.fullmatch(text) is None:
        raise ParameterError(
            f"{text[:80]!r} is not a valid token name",
            "Use 1 to 64 letters, digits, '_', '.', '@' or '-', and start with a letter or digit.",
        )
    return text


class Rule(NamedTuple):
    """The access that a request to a gateway needs.

    Attributes:
        what: The operation, for error messages.
        on_database: The scopes of which the client needs one for the request's database, the widest first.
        on_all: The scope that the client needs for all databases.
        audit: The operation's name in the audit log, or "" if it is not audited.
    """

    what: str
    on_database: tuple[Scope, ...] = ()
    on_all: Scope | None = None
    audit: str = ""
