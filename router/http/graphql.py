"""Serves query statistics by GraphQL to Cloudflare's `wrangler d1 info` and `wrangler d1 insights`.

This is not a GraphQL parser. Regular expressions find `limit` and `orderBy` in the query.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from raylite.policies import limits
from raylite.policies.errors import Error, ParameterError
from raylite.policies.tokens import Scope
from raylite.router.client.moments import parse_time_us
from raylite.router.http.endpoints import EndpointRegistry
from raylite.router.http.envelope import replace_unicode_surrogates
from raylite.router.http.guard import AccessRule, EndpointGuard
from raylite.router.http.models import GraphqlAnswer, GraphqlBody
from raylite.router.http.ports import DatabaseManager
from raylite.router.http.query_stats import QueryStats, QueryTotals
from raylite.router.http.reading import format_database_uuid, normalize_database_name_or_id

_STATEMENT_STATS_GRAPHQL_FIELD: Final = "d1QueriesAdaptiveGroups"
_HOURLY_STATS_GRAPHQL_FIELD: Final = "d1AnalyticsAdaptiveGroups"
_LIMIT_ARGUMENT_PATTERN: Final = re.compile(r"\blimit:\s*(\d{1,9})")
_ORDER_BY_ARGUMENT_PATTERN: Final = re.compile(
    r"\borderBy:\s*\[\s*(?:(sum|avg)_(queryDurationMs|rowsRead|rowsWritten|rowsReturned)|(count))_(ASC|DESC)"
)
_QUERY_TOTALS_FIELD_BY_GRAPHQL_NAME: Final = {
    "queryDurationMs": "duration_ms",
    "rowsRead": "rows_read",
    "rowsWritten": "rows_written",
    "rowsReturned": "rows_returned",
}


class QueryStatsFilter(msgspec.Struct, frozen=True):
    """The database and time range of a statistics query.

    An empty `database` selects all. Times are Unix seconds.
    """

    database: str
    start_unix_seconds: float
    end_unix_seconds: float


class GraphqlRoutes:
    """The GraphQL endpoint for query statistics."""

    def __init__(self, management: DatabaseManager, guard: EndpointGuard, stats: QueryStats) -> None:
        self._database_manager, self._access_guard, self._query_stats = management, guard, stats

    def register(self, endpoints: EndpointRegistry) -> None:
        """Register the GraphQL endpoint."""
        rule = AccessRule(None, max_body_bytes=limits.MAX_GRAPHQL_BODY_BYTES, authenticate_before_body=True)
        endpoints.add("POST", "/graphql", self.graphql, rule, GraphqlAnswer)

    async def graphql(self, request: Request, body: GraphqlBody) -> Response:
        """Get query statistics for `wrangler d1 info` and `wrangler d1 insights`.

        Only `d1AnalyticsAdaptiveGroups` and `d1QueriesAdaptiveGroups` are supported. The statistics cover the queries
        that this gateway has served since it started. Requires the `read` scope.
        """
        try:
            stats_filter = _parse_query_stats_filter(body.variables)
            admitted = await self._access_guard.authorize_request(request, Scope.READ, stats_filter.database)
            if admitted:
                found = await self._database_manager.lookup(admitted)
                stats_filter = msgspec.structs.replace(stats_filter, database=found.database_id)
            groups = self._aggregate_query_stats(body.query, stats_filter)
        except Error as error:
            return _json_response(
                {"data": None, "errors": [{"message": replace_unicode_surrogates(str(error))}]}
            )
        return _json_response({"data": {"viewer": {"accounts": [groups]}}, "errors": None})

    def _aggregate_query_stats(
        self, query: str, stats_filter: QueryStatsFilter
    ) -> dict[str, list[dict[str, object]]]:
        if _STATEMENT_STATS_GRAPHQL_FIELD in query:
            found = self._query_stats.totals_by_sql(
                stats_filter.database, stats_filter.start_unix_seconds, stats_filter.end_unix_seconds
            )
            return {
                _STATEMENT_STATS_GRAPHQL_FIELD: _sort_and_limit(
                    [_format_statement_stats(*key, one) for key, one in found.items()], query
                )
            }
        if _HOURLY_STATS_GRAPHQL_FIELD in query:
            hours = self._query_stats.totals_by_hour(
                stats_filter.database, stats_filter.start_unix_seconds, stats_filter.end_unix_seconds
            )
            return {
                _HOURLY_STATS_GRAPHQL_FIELD: [
                    _format_hourly_query_stats(hour, one) for hour, one in sorted(hours.items())
                ]
            }
        raise ParameterError(
            "unsupported GraphQL query: "
            f"raylite supports only {_STATEMENT_STATS_GRAPHQL_FIELD} and {_HOURLY_STATS_GRAPHQL_FIELD}"
        )


def _parse_query_stats_filter(variables: Mapping[str, Any]) -> QueryStatsFilter:
    try:
        found = variables["filter"]["AND"][0]
        start_unix_seconds, end_unix_seconds = (
            parse_time_us(str(found[f"datetimeHour_{end}"])) / 1_000_000 for end in ("geq", "leq")
        )
        return QueryStatsFilter(
            normalize_database_name_or_id(str(found.get("databaseId", ""))),
            start_unix_seconds,
            end_unix_seconds,
        )
    except (KeyError, IndexError, TypeError, AttributeError) as error:
        raise ParameterError(
            "invalid GraphQL variables: filter.AND[0] must contain datetimeHour_geq and datetimeHour_leq"
        ) from error


def _sort_and_limit(groups: list[dict[str, Any]], query: str) -> list[dict[str, Any]]:
    """Sort and truncate rows of statistics by the `orderBy` and `limit` in the GraphQL text `query`.

    By default, return all rows by descending total query duration.
    """
    order, most = _ORDER_BY_ARGUMENT_PATTERN.search(query), _LIMIT_ARGUMENT_PATTERN.search(query)
    kind, field, count, direction = order.groups() if order else ("sum", "queryDurationMs", None, "DESC")
    ordered = sorted(
        groups, key=lambda one: one["count"] if count else one[kind][field], reverse=direction == "DESC"
    )
    return ordered[: int(most[1])] if most else ordered


def _format_statement_stats(database_id: str, text: str, totals: QueryTotals) -> dict[str, object]:
    sums = {name: getattr(totals, field) for name, field in _QUERY_TOTALS_FIELD_BY_GRAPHQL_NAME.items()}
    averages = {name: value / totals.execution_count for name, value in sums.items()}
    return {
        "sum": sums,
        "avg": averages,
        "count": totals.execution_count,
        "dimensions": {"query": text, "databaseId": format_database_uuid(database_id)},
    }


def _format_hourly_query_stats(hour: int, totals: QueryTotals) -> dict[str, object]:
    sums = {
        "readQueries": totals.execution_count - totals.writing_execution_count,
        "writeQueries": totals.writing_execution_count,
        "rowsRead": totals.rows_read,
        "rowsWritten": totals.rows_written,
    }
    begin = datetime.fromtimestamp(hour, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    return {"sum": sums, "dimensions": {"datetimeHour": begin}}


def _json_response(content: object) -> Response:
    return Response(msgspec.json.encode(content), media_type="application/json")
