"""The REST endpoints that create, list and revoke API tokens, and tell a client its own access."""

from __future__ import annotations

from typing import Annotated, Any, Final, TypeVar

from fastapi import Path, Query
from msgspec.structs import replace
from pydantic import BaseModel, ConfigDict, Field
from starlette.requests import Request
from starlette.responses import Response

from raylite.gateway.http.access import Access
from raylite.gateway.http.endpoints import (
    ACCOUNT_URL_PATH,
    DATABASE_URL_PATH,
    EndpointHandler,
    EndpointRegistry,
)
from raylite.gateway.http.envelope import Answered, success_response
from raylite.gateway.http.guard import access_denied
from raylite.gateway.http.models import AccountIdParameter, DatabaseNameOrIdParameter
from raylite.gateway.http.operations import send_to_database
from raylite.gateway.http.ports import AllowAllAuthorizer, Authorizer, DatabaseManager
from raylite.gateway.http.reading import normalize_database_name_or_id
from raylite.gateway.http.tokens import TokenAuthorizer, token_of
from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.errors import NotAllowed, Unauthorized
from raylite.protocol.tokens import Grant, NewToken, Rule, Scope, TokenInfo

ResultT = TypeVar("ResultT")

_NO_STORE: Final = {"cache-control": "no-store"}

After = Annotated[str, Query(description="The last name of the previous page.")]
Limit = Annotated[int, Query(ge=1, le=limits.TOKENS_PER_PAGE, description="The most tokens to return.")]
Pattern = Annotated[str, Path(description="A pattern of names, such as `tenant-*`.")]
Name = Annotated[str, Path(description="The token's full name.")]
CreatedMs = Annotated[
    int,
    Query(
        ge=0, lt=1 << 63, description="Fail unless the token was created at this Unix time in milliseconds."
    ),
]


class TokenRequest(BaseModel):
    """A request to create a token. With 0 `days`, it never expires.

    `replace` revokes an existing token of this name and database in the same transaction.
    """

    model_config = ConfigDict(extra="forbid")  # an ignored restriction would grant more than the client meant

    name: str
    scope: Scope
    days: Annotated[float, Field(strict=True)] = 0.0
    replace: Annotated[bool, Field(strict=True)] = False


class TokenRoutes:
    """Each operation on tokens has a route for the whole system, one below a database, and one below a pattern."""

    def __init__(self, manager: DatabaseManager, authorizer: Authorizer) -> None:
        self._manager = manager
        self._authorizer = authorizer

    def register(self, endpoints: EndpointRegistry) -> None:
        def add(
            kind: type[ops.AdminOperation[Any]],
            for_all: EndpointHandler,
            for_one: EndpointHandler,
            for_pattern: EndpointHandler,
            result: type[BaseModel],
        ) -> None:
            method, path = kind.route.replace("{name}", "{name:path}").split()
            endpoints.add(method, ACCOUNT_URL_PATH + path, for_all, kind.rule, result)
            rule = kind.rule._replace(on_database=(Scope.ADMIN,), on_all=None)
            endpoints.add(method, DATABASE_URL_PATH + path, for_one, rule, result)
            endpoints.add(method, ACCOUNT_URL_PATH + "/pattern/{pattern}" + path, for_pattern, rule, result)

        add(
            ops.CreateToken,
            self.create_token,
            self.create_database_token,
            self.create_pattern_token,
            Answered[NewToken],
        )
        add(
            ops.ListTokens,
            self.list_tokens,
            self.list_database_tokens,
            self.list_pattern_tokens,
            Answered[list[TokenInfo]],
        )
        add(
            ops.RevokeToken,
            self.revoke_token,
            self.revoke_database_token,
            self.revoke_pattern_token,
            Answered[None],
        )
        endpoints.add(
            "GET",
            f"{ACCOUNT_URL_PATH}/access",
            self.get_access,
            ops.GetAccess.rule,
            Answered[Grant],
            max_body_bytes=0,
        )

    async def create_token(
        self, request: Request, account: AccountIdParameter, body: TokenRequest
    ) -> Response:
        """Create a token for all databases.

        The new token cannot outlive the caller's. Requires the `admin` scope for all databases.
        """
        creator = self._caller_id(request)
        operation = ops.CreateToken(body.name, body.scope, body.days, body.replace, creator)
        return success_response(await self._send(request, operation), _NO_STORE)

    async def create_database_token(
        self,
        request: Request,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        body: TokenRequest,
    ) -> Response:
        """Create a token for one database.

        The new token cannot outlive the caller's. Requires the `admin` scope.
        """
        return await self.create_token(request, account, body)

    async def create_pattern_token(
        self, request: Request, account: AccountIdParameter, pattern: Pattern, body: TokenRequest
    ) -> Response:
        """Create a token for a pattern of names, such as `tenant-*`.

        The new token cannot outlive the caller's. Requires the `admin` scope wherever the pattern can match.
        """
        return await self.create_token(request, account, body)

    async def list_tokens(
        self,
        request: Request,
        account: AccountIdParameter,
        after: After = "",
        limit: Limit = limits.TOKENS_PER_PAGE,
    ) -> Response:
        """List all tokens, sorted by name.

        Requires the `admin` scope for all databases.
        """
        return success_response(await self._send(request, ops.ListTokens(after, limit)))

    async def list_database_tokens(
        self,
        request: Request,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        after: After = "",
        limit: Limit = limits.TOKENS_PER_PAGE,
    ) -> Response:
        """List the tokens that are restricted to one database, sorted by name.

        Requires the `admin` scope.
        """
        return await self.list_tokens(request, account, after, limit)

    async def list_pattern_tokens(
        self,
        request: Request,
        account: AccountIdParameter,
        pattern: Pattern,
        after: After = "",
        limit: Limit = limits.TOKENS_PER_PAGE,
    ) -> Response:
        """List the tokens for a pattern, and those that they have created, sorted by name.

        Requires the `admin` scope wherever the pattern can match.
        """
        return await self.list_tokens(request, account, after, limit)

    async def revoke_token(
        self, request: Request, account: AccountIdParameter, name: Name, created_ms: CreatedMs = 0
    ) -> Response:
        """Revoke a token, and the tokens derived from it.

        Requires the `admin` scope for all databases.
        """
        if (caller := token_of(request, self._authorizer)) and not caller.may_revoke(name):
            reason = "a derived token can revoke only itself and the tokens derived from it"
            raise Unauthorized("the gateway", reason, f"Use the token {caller.owner!r}.")
        await self._send(request, ops.RevokeToken(name, created_ms))
        return success_response(None)

    async def revoke_database_token(
        self,
        request: Request,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        name: Name,
        created_ms: CreatedMs = 0,
    ) -> Response:
        """Revoke a token that is restricted to one database, and the tokens derived from it.

        Requires the `admin` scope.
        """
        return await self.revoke_token(request, account, name, created_ms)

    async def revoke_pattern_token(
        self,
        request: Request,
        account: AccountIdParameter,
        pattern: Pattern,
        name: Name,
        created_ms: CreatedMs = 0,
    ) -> Response:
        """Revoke a token that is listed for a pattern, and the tokens derived from it.

        Requires the `admin` scope wherever the pattern can match.
        """
        return await self.revoke_token(request, account, name, created_ms)

    async def get_access(self, request: Request, account: AccountIdParameter, database: str = "") -> Response:
        """Get the caller's own scope, and the database or pattern to which it is restricted.

        With a custom authorizer, `database` names the database to ask about. Requires any valid token.
        """
        token = token_of(request, self._authorizer)
        if token and token.is_for_pattern:
            return success_response(Grant(token.scope, token.pattern))
        own = normalize_database_name_or_id(database) or (token.database_id if token else "")
        for scope in reversed(Scope):
            for name in dict.fromkeys(("", own)):
                access = Access(request, self._authorizer, name)
                if await access.permits(Rule("", (scope,))):
                    found = name and (await self._manager.lookup(access.database)).name
                    return success_response(Grant(scope, found))
        raise access_denied(request)

    def _caller_id(self, request: Request) -> str:
        """Return the id of the caller's token, or "" for a caller that has all rights without a stored token."""
        if isinstance(self._authorizer, AllowAllAuthorizer):
            return ""
        if not isinstance(self._authorizer, TokenAuthorizer):
            # The system's other gateways would accept the token, whatever this authorizer decides later.
            raise NotAllowed(
                "managing API tokens through a gateway with a custom authorizer",
                "Use a gateway that checks API tokens.",
            )
        if (token := token_of(request, self._authorizer)) is None:
            raise access_denied(request)
        return token.token_id

    async def _send(self, request: Request, operation: ops.AdminOperation[ResultT]) -> ResultT:
        self._caller_id(request)
        if "database" in request.path_params:
            result = await send_to_database(self._manager, request.path_params["database"], operation)
        else:
            pattern = request.path_params.get("pattern", "")
            result = await self._manager.admin.send(replace(operation, pattern=pattern))
        if operation.effect is not ops.Effect.READS and isinstance(self._authorizer, TokenAuthorizer):
            await self._authorizer.refresh()
        return result
