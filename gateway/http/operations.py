"""Makes the REST endpoints of the operations that D1 does not have, from their classes in `protocol.operations`."""

from __future__ import annotations

import inspect
from typing import Any, Final, TypeVar

import msgspec
from pydantic import BaseModel, ConfigDict, create_model
from starlette.requests import Request
from starlette.responses import Response

from raylite.gateway.http.endpoints import EndpointHandler, EndpointRegistry
from raylite.gateway.http.envelope import Answered, success_response
from raylite.gateway.http.error_text import strip_directories_from_paths
from raylite.gateway.http.guard import access_of, expected_database_id
from raylite.gateway.http.models import AccountIdParameter, DatabaseNameOrIdParameter
from raylite.gateway.http.ports import DatabaseManager
from raylite.gateway.http.reading import normalize_database_name_or_id
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.errors import InvalidName, ParameterError
from raylite.protocol.operations import (
    AdminOperation,
    CreateToken,
    GetAccess,
    ListTokens,
    RevokeToken,
    admin_operations,
)
from raylite.protocol.tokens import Rule

ResultT = TypeVar("ResultT")

_TOKEN_OPERATIONS: Final = (CreateToken, ListTokens, RevokeToken, GetAccess)


def register_operations(endpoints: EndpointRegistry, manager: DatabaseManager) -> None:
    """Register an endpoint for each operation that has a route of raylite's own, except those on tokens."""
    for kind in admin_operations():
        if kind.route and not kind.is_d1 and kind not in _TOKEN_OPERATIONS:
            endpoints.add_operation(kind, _make_endpoint(kind, manager), Answered[dict[str, Any]])


async def send_to_database(
    manager: DatabaseManager, database: str, operation: AdminOperation[ResultT]
) -> ResultT:
    """Send an operation to the database whose name or id the request was admitted for."""
    database = normalize_database_name_or_id(database)
    if operation.accepts_deleted:
        return await manager.admin.send(msgspec.structs.replace(operation, database=database))
    entry = await manager.lookup(database)
    return await manager.admin.send(
        msgspec.structs.replace(operation, database=entry.name, database_id=entry.database_id)
    )


def _make_endpoint(kind: type[AdminOperation[Any]], manager: DatabaseManager) -> EndpointHandler:
    async def endpoint(
        request: Request, account: str, database: str = "", body: BaseModel | None = None, **query: Any
    ) -> Response:
        arguments = query if body is None else body.model_dump(exclude_unset=True)
        try:
            operation = kind(**({"changes": arguments} if kind.patches else arguments))
        except InvalidName as error:  # its status, 404, would mean that the URL's database does not exist
            raise ParameterError(error.summary) from error
        if kind.accepts_deleted:
            operation = msgspec.structs.replace(operation, database_id=expected_database_id(request))
        result = await (
            send_to_database(manager, database, operation)
            if kind.rule.on_database
            else manager.admin.send(access_of(request).restrict(operation))
        )
        if isinstance(result, DatabaseInfo):
            result = await access_of(request).hide_other_names(result)
        return success_response(
            _without_paths(msgspec.to_builtins(operation.arguments() if result is None else result))
        )

    endpoint.__name__ = kind.operation_id()
    summary, _, details = inspect.cleandoc(kind.__doc__ or "").partition("\n\n")
    endpoint.__doc__ = f"{summary}\n\n" + f"{details} {_describe_rule(kind.rule)}".strip()
    endpoint.__dict__["__signature__"] = _signature(kind)
    return endpoint


def _signature(kind: type[AdminOperation[Any]]) -> inspect.Signature:
    """Return the parameters from which FastAPI derives the validation and the OpenAPI document."""
    fields: dict[str, Any] = {
        one.name: (one.type, ... if one.required else one.default)
        for one in (msgspec.structs.fields(kind.patches) if kind.patches else kind.argument_fields())
    }
    if fields and not kind.route.startswith("GET"):
        # In a PATCH, a misspelled field must not pass for an omitted one.
        config = ConfigDict(extra="forbid", strict=True) if kind.patches else None
        fields = {"body": (create_model(kind.__name__, __config__=config, **fields), ...)}
    fields = {"account": (AccountIdParameter, ...), "database": (DatabaseNameOrIdParameter, ...), **fields}
    fields["request"] = (Request, ...)
    if not kind.rule.on_database:
        del fields["database"]
    return inspect.Signature(
        [
            inspect.Parameter(
                name,
                inspect.Parameter.KEYWORD_ONLY,
                annotation=annotation,
                default=inspect.Parameter.empty if default is ... else default,
            )
            for name, (annotation, default) in fields.items()
        ]
    )


def _describe_rule(rule: Rule) -> str:
    if rule.is_filtered:
        return f"Requires the `{rule.on_all}` scope for all databases. A token for a pattern sees only its databases."
    if rule.on_all:
        return f"Requires the `{rule.on_all}` scope for all databases."
    return f"Requires the `{rule.on_database[-1]}` scope."


def _without_paths(value: object, is_problem: bool = False) -> object:
    """Remove the server's directories from the text in each field whose name contains "problem"."""
    if isinstance(value, dict):
        return {name: _without_paths(one, "problem" in name) for name, one in value.items()}
    if isinstance(value, list | tuple):
        return [_without_paths(one, is_problem) for one in value]
    return strip_directories_from_paths(value) if is_problem and isinstance(value, str) else value
