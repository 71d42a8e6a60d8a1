"""Creates, lists and revokes API tokens, in the cluster or by URL."""

from __future__ import annotations

from raylite.client.admin.port import Admin
from raylite.client.catalogue import check_is_string, choose_admin
from raylite.protocol import operations as ops
from raylite.protocol.errors import DatabaseNotFound, ParameterError
from raylite.protocol.patterns import checked_token_pattern, is_glob_pattern
from raylite.protocol.tokens import NewToken, TokenInfo, parse_scope
from raylite.router.background import background


def create_token(
    name: str,
    scope: str,
    database: str | None = None,
    *,
    pattern: str | None = None,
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
        database: The name or URL of the only database for which the token is valid. It is never read as a
            pattern. With None or a gateway's URL, the token is valid for all databases.
        pattern: In place of `database`, a pattern of names such as `tenant-*`, or a URL that ends with one.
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
    admin, database, pattern = _select(database, pattern, token)
    operation = ops.CreateToken(
        name, parse_scope(scope), days, bool(replace), database=database, pattern=pattern
    )
    return background.run(admin.send(operation))


def list_tokens(
    database: str | None = None, *, pattern: str | None = None, token: str | None = None
) -> list[TokenInfo]:
    """Return API tokens without their secrets, sorted by name. The call blocks. By URL, it needs the `admin` scope.

    Args:
        database: A database's name or URL, for the tokens that are restricted to it. With None or a gateway's
            URL, the list has all tokens.
        pattern: In place of `database`, a pattern or a URL that ends with one. It selects the tokens for that same
            pattern, and those that they have created.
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
    admin, database, pattern = _select(database, pattern, token)
    found: list[TokenInfo] = []
    while True:
        listing = ops.ListTokens(found[-1].name if found else "", database=database, pattern=pattern)
        found += (page := background.run(admin.send(listing)))
        if len(page) < listing.limit:
            return found


def revoke_token(
    name: str, database: str | None = None, *, pattern: str | None = None, token: str | None = None
) -> None:
    """Revoke an API token and the tokens derived from it. The call blocks. By URL, it needs the `admin` scope.

    Args:
        name: The token's full name, as `list_tokens` returns it.
        database: The name or URL of the database among whose tokens `list_tokens` must show it. With None or a
            gateway's URL, it can be any token.
        pattern: In place of `database`, the pattern among whose tokens `list_tokens` must show it.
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
    admin, database, pattern = _select(database, pattern, token)
    background.run(admin.send(ops.RevokeToken(name, database=database, pattern=pattern)))


def _select(database: str | None, pattern: str | None, token: str | None) -> tuple[Admin, str, str]:
    """Return the `Admin`, the database's name and the pattern. At least one of the last two is ""."""
    if pattern is not None:
        if database is not None:
            raise ParameterError(
                "both a database and a pattern were given", "For a gateway, write pattern='URL/db/tenant-*'."
            )
        check_is_string(pattern, "the pattern")
        admin, pattern = choose_admin(pattern, token)
        return admin, "", checked_token_pattern(pattern)
    if database is not None:
        check_is_string(database, "the database's name")
        if not database:  # a missing tenant name must not select all databases
            raise DatabaseNotFound(database)
    admin, database = choose_admin(database or "", token)
    if is_glob_pattern(database):
        raise ParameterError(
            f"{database!r:.140} is not a database's name", "If you mean a pattern, pass it as `pattern=`."
        )
    return admin, database, ""
