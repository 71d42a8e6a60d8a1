"""The GraphQL schema of the analytics datasets. Its resolvers turn a selection into one `UsageQuery`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import graphql as gql

from raylite.gateway.http.analytics.datasets import DATASETS, AnalyticsDataset, format_value
from raylite.gateway.http.envelope import replace_unicode_surrogates
from raylite.protocol import limits
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.usage import UsageQuery, UsageRows

BlockingUsageReader = Callable[[UsageQuery], UsageRows]
"""The context of an execution. It restricts each query to the databases that the client may read."""


def _parse_text(value: object) -> str:
    if not isinstance(value, str):
        raise gql.GraphQLError("The value must be a string.")
    return replace_unicode_surrogates(value)


_STRING, _DATE, _TIME = (
    gql.GraphQLScalarType(name, parse_value=_parse_text) for name in ("string", "Date", "Time")
)
_UINT64: Final = gql.GraphQLScalarType("uint64")
_FLOAT64: Final = gql.GraphQLScalarType("float64")


def _scalar(group: str, name: str) -> gql.GraphQLScalarType:
    if group == "dimensions":
        return _DATE if name == "date" else _TIME if name.startswith("datetime") else _STRING
    return _FLOAT64 if group in ("avg", "quantiles") or name.endswith("Ms") else _UINT64


def _list_of(item: Any) -> Any:
    return gql.GraphQLList(gql.GraphQLNonNull(item))


def _filter_type(prefix: str, dimensions: Iterable[str]) -> gql.GraphQLInputObjectType:
    def fields() -> dict[str, gql.GraphQLInputField]:
        types = {"AND": _list_of(filter_type), "OR": _list_of(filter_type)}
        for name in dimensions:
            scalar = _scalar("dimensions", name)
            patterns = ("_like", "_notlike") if scalar is _STRING and name != "databaseId" else ()
            types |= {
                name + suffix: scalar for suffix in ("", "_neq", "_lt", "_leq", "_gt", "_geq", *patterns)
            }
            types |= {name + suffix: _list_of(scalar) for suffix in ("_in", "_notin")}
        return {name: gql.GraphQLInputField(kind) for name, kind in types.items()}

    filter_type: gql.GraphQLInputObjectType = gql.GraphQLInputObjectType(
        f"{prefix}Filter_InputObject", fields
    )
    return filter_type


def _column_field(kind: gql.GraphQLScalarType, column: str) -> gql.GraphQLField:
    return gql.GraphQLField(kind, resolve=lambda row, _: format_value(column, row[column]))


def _dataset_field(name: str, dataset: AnalyticsDataset) -> gql.GraphQLField:
    prefix = f"AccountD{name[1:]}"
    fields = {"count": _column_field(_UINT64, dataset.count)}
    for group, columns in dataset.groups.items():
        leaves = {leaf: _column_field(_scalar(group, leaf), column) for leaf, column in columns.items()}
        fields[group] = gql.GraphQLField(
            gql.GraphQLObjectType(prefix + group.title(), leaves), resolve=lambda row, _: row
        )
    orders = {
        f"{key}_{direction}": (column, direction == "DESC")
        for key, column in dataset.sort_columns.items()
        for direction in ("ASC", "DESC")
    }
    arguments = {
        "filter": gql.GraphQLArgument(_filter_type(prefix, dataset.groups["dimensions"])),
        "limit": gql.GraphQLArgument(_UINT64),
        "orderBy": gql.GraphQLArgument(_list_of(gql.GraphQLEnumType(f"{prefix}OrderBy", orders))),
    }
    return gql.GraphQLField(
        _list_of(gql.GraphQLObjectType(prefix, fields)), arguments, partial(_resolve_groups, dataset)
    )


def _resolve_groups(
    dataset: AnalyticsDataset, _: object, info: gql.GraphQLResolveInfo[BlockingUsageReader], **arguments: Any
) -> list[dict[str, Any]]:
    limit = limits.GRAPHQL_GROUPS if arguments.get("limit") is None else arguments["limit"]
    if type(limit) is not int or not 0 <= limit <= limits.GRAPHQL_GROUPS:
        raise ParameterError(f"limit must be an integer from 0 to {limits.GRAPHQL_GROUPS:,}")
    selected = [
        # The default is for `__typename`.
        dataset.groups[group.name.value].get(leaf.name.value, dataset.count)
        for node in info.field_nodes
        for group in _subfields(node.selection_set, info.fragments, set())
        for leaf in _subfields(group.selection_set, info.fragments, set())
    ]
    default_order = [("ms", True)] if dataset.source == "statements" else []
    order = tuple(arguments.get("orderBy") or default_order)
    columns = tuple(dict.fromkeys([dataset.count, *selected, *(column for column, _ in order)]))
    where = dataset.parse_filter(arguments.get("filter") or {})
    source = "statements_and_errors" if "error" in columns or where.mentions("error") else dataset.source
    return [
        dict(zip(columns, row, strict=True))
        for row in info.context(UsageQuery(source, None, where, columns, order, limit))
    ]


def _subfields(
    selections: gql.SelectionSetNode | None,
    fragments: Mapping[str, gql.FragmentDefinitionNode],
    seen: set[str],
) -> Iterator[gql.FieldNode]:
    for one in selections.selections if selections else ():
        if isinstance(one, gql.FieldNode):
            yield one
        elif isinstance(one, gql.InlineFragmentNode):
            yield from _subfields(one.selection_set, fragments, seen)
        elif isinstance(one, gql.FragmentSpreadNode) and one.name.value not in seen:
            seen.add(one.name.value)
            yield from _subfields(fragments[one.name.value].selection_set, fragments, seen)


def _build_schema() -> gql.GraphQLSchema:
    account = gql.GraphQLObjectType(
        "account", {name: _dataset_field(name, one) for name, one in DATASETS.items()}
    )
    tags = {
        "accountTag": gql.GraphQLInputField(_STRING),
        "accountTag_in": gql.GraphQLInputField(_list_of(_STRING)),
    }
    arguments = {
        "filter": gql.GraphQLArgument(gql.GraphQLInputObjectType("AccountFilter_InputObject", tags)),
        "limit": gql.GraphQLArgument(_UINT64),
    }
    # A system is one account, whatever tag the client gives.
    viewer = gql.GraphQLObjectType(
        "viewer", {"accounts": gql.GraphQLField(_list_of(account), arguments, lambda *_, **__: [{}])}
    )
    return gql.GraphQLSchema(
        gql.GraphQLObjectType("Query", {"viewer": gql.GraphQLField(viewer, resolve=lambda *_: {})})
    )


SCHEMA: Final = _build_schema()
