"""Parses, validates and runs one GraphQL request, within limits."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Any

import graphql as gql

from raylite.gateway.http.analytics.schema import SCHEMA, BlockingUsageReader
from raylite.gateway.http.models import GraphqlBody
from raylite.protocol import limits
from raylite.protocol.errors import Error


class _Abort(BaseException):
    """Ends an execution. After an ordinary exception, graphql-core continues with the other fields."""


def execute(body: GraphqlBody, read: BlockingUsageReader) -> tuple[dict[str, Any] | None, list[str]]:
    """Return a request's data, or else its errors. Exceptions of `read` that are no `Error` are raised. Blocks."""
    fields = count(1)

    def resolve_within_limit(resolve: Callable[..., object], *arguments: object, **named: object) -> object:
        try:
            if next(fields) > limits.GRAPHQL_RESPONSE_FIELDS:
                raise gql.GraphQLError(
                    f"The response has more than {limits.GRAPHQL_RESPONSE_FIELDS:,} fields. Lower `limit`."
                )
            return resolve(*arguments, **named)
        except Exception as error:
            raise _Abort(error) from error

    try:
        document = _with_inferred_variable_types(gql.parse(body.query, max_tokens=limits.GRAPHQL_TOKENS))
        if errors := gql.validate(SCHEMA, document):
            return None, [one.message for one in errors]
        try:
            result = gql.execute_sync(
                SCHEMA,
                document,
                None,
                read,
                body.variables,
                body.operationName,
                middleware=[resolve_within_limit],
            )
        except _Abort as abort:
            raise abort.args[0] from None
    except gql.GraphQLError as error:
        return None, [error.message]
    except Error as error:
        return None, [str(error)]
    except RecursionError:
        return None, ["The request is nested too deeply."]
    return (None, [one.message for one in result.errors]) if result.errors else (result.data, [])


def _with_inferred_variable_types(document: gql.DocumentNode) -> gql.DocumentNode:
    """Declare each variable with the type of its use.

    Cloudflare does not check declarations. wrangler declares its filter with the type of another dataset, and an
    example in D1's manual uses a variable that it does not declare.
    """
    context = gql.ValidationContext(SCHEMA, document, gql.TypeInfo(SCHEMA), lambda _: None)

    def redeclare(operation: gql.OperationDefinitionNode) -> gql.OperationDefinitionNode:
        defaults = {
            one.variable.name.value: one.default_value for one in operation.variable_definitions or ()
        }
        uses = {one.node.name.value: one for one in context.get_recursive_variable_usages(operation)}
        definitions = (
            gql.VariableDefinitionNode(
                variable=one.node,
                type=gql.parse_type(str(one.type or "string")),
                default_value=defaults.get(name),
            )
            for name, one in uses.items()
        )
        return replace(operation, variable_definitions=tuple(definitions))

    return gql.DocumentNode(
        definitions=tuple(
            redeclare(one) if isinstance(one, gql.OperationDefinitionNode) else one
            for one in document.definitions
        )
    )
