"""Creates, lists and revokes API tokens, in the cluster or by URL."""

from __future__ import annotations

from raylite.client.admin.port import Admin
from raylite.client.catalogue import check_is_string, choose_admin
from raylite.protocol import operations as ops
from raylite.protocol.errors import DatabaseNotFound
from raylite.protocol.tokens import NewToken, TokenInfo, parse_scope
from raylite.router.background import background


def create_token(
    name: str,
    scope: str,
    database: str | None = None,
    *,
    days: float = 0.0,
    replace: bool = False,
    token: str | None = None,
) -> NewToken:
    """Create an API token. raylite stores only its hash, and cannot show it again. The call blocks.

    By URL, the caller needs the `admin` scope wherever the new token is valid, and must not expire before it.

    Args:
        name: A name that is unique in the system. If the caller's token is restricted to one database or a pattern,
            the new name begins with the caller's and a slash.
        scope: `"read"`, `"write"` or `"admin"`.
        database: The name or URL of the only database for which the token is valid, or a pattern of names such as
            `tenant-*`. With None or a gateway's URL, the token is valid for all databases.
        days: The time until the token expires, or 0 for never.
        replace: Whether to revoke an existing token of this name and database in the same transaction. This makes the
            call safe to repeat.
        token: The caller's API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.

    Returns:
        The token's details, and its secret text in `token`.

    Raises:
        ParameterError: The name, the scope, the pattern or the lifetime is invalid.
        NotAllowed: The name is in use, or there are too many tokens.
        DatabaseNotFound: The database does not exist.
        Unauthorized: The new token would have more rights than the caller's.
        OutcomeUnknown: The token may or may not have been created. Call again with `replace=True`.

    Example:
        ```python
        created = raylite.create_token("reports", "read", "shop", days=90, replace=True)
        assert created.token.startswith("raylite_")
        ```
    """
    admin, database = _admin_and_name(database, token)
    operation = ops.CreateToken(name, parse_scope(scope), days, bool(replace), database=database)
    return background.run(admin.send(operation))


def list_tokens(database: str | None = None, *, token: str | None = None) -> list[TokenInfo]:
    """Return API tokens without their secrets, sorted by name. The call blocks. By URL, it needs the `admin` scope.

    Args:
        database: A database's name or URL, for the tokens that are restricted to it. A pattern selects the tokens
            for that same pattern, and those that they have created. With None or a gateway's URL, the list has all
            tokens.
        token: The caller's API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.

    Returns:
        The tokens, including expired ones.

    Raises:
        DatabaseNotFound: The database does not exist.

    Example:
        ```python
        raylite.create_token("reports", "read", "shop", replace=True)
        assert "reports" in [one.name for one in raylite.list_tokens("shop")]
        ```
    """
    admin, database = _admin_and_name(database, token)
    found: list[TokenInfo] = []
    while True:
        listing = ops.ListTokens(found[-1].name if found else "", database=database)
        found += (page := background.run(admin.send(listing)))
        if len(page) < listing.limit:
            return found


def revoke_token(name: str, database: str | None = None, *, token: str | None = None) -> None:
    """Revoke an API token and the tokens derived from it. The call blocks. By URL, it needs the `admin` scope.

    Args:
        name: The token's full name, as `list_tokens` returns it.
        database: The name or URL of the database or pattern among whose tokens `list_tokens` must show it. With None or
            a gateway's URL, it can be any token.
        token: The caller's API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.

    Raises:
        NotAllowed: There is no such token.
        OutcomeUnknown: The token may or may not have been revoked.

    Example:
        ```python
        raylite.create_token("intern", "read", "shop")
        raylite.revoke_token("intern")
        ```
    """
    admin, database = _admin_and_name(database, token)
    background.run(admin.send(ops.RevokeToken(name, database=database)))


def _admin_and_name(database: str | None, token: str | None) -> tuple[Admin, str]:
    if database is not None:
        check_is_string(database, "the database's name")
        if not database:  # a missing tenant name must not select all databases
            raise DatabaseNotFound(database)
    return choose_admin(database or "", token)
