"""Reports and ranks the usage of many databases."""

from __future__ import annotations

import sys
from typing import cast

from msgspec.structs import replace

from raylite.client.admin.port import Admin
from raylite.client.catalogue import check_is_string, choose_admin
from raylite.client.moments import Moment, format_period
from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.usage import USAGE_ORDERS, Usage
from raylite.router.background import background


def usage(
    pattern: str = "*",
    since: Moment | None = None,
    until: Moment | None = None,
    *,
    sort_by: str | None = None,
    limit: int | None = None,
    token: str | None = None,
) -> dict[str, Usage]:
    """Return the usage of each database whose name matches a pattern. No database is woken.

    With `sort_by` or `limit`, the registry ranks all matches in one request. Each result then has its totals and
    latency, but no `hours` or `statements`.

    Args:
        pattern: A pattern such as `tenant-*`, or a URL that ends with one.
        since: The start of the period. See `Database.usage`.
        until: The end of the period.
        sort_by: `"query_seconds"`, `"requests"`, `"mean_ms"`, `"p95_ms"`, `"read_queries"`, `"write_queries"`,
            `"rows_read"`, `"rows_written"`, `"response_bytes"` or `"size_bytes"`, with the largest first, or `"name"`.
        limit: The number of databases to return. Without `sort_by`, they are those with the most `query_seconds`.
        token: For a URL, an API token for all databases, or for a pattern.

    Returns:
        The usage by database name, in the order of the ranking, or else sorted by name.

    Raises:
        ParameterError: A time, `sort_by` or `limit` is invalid.
        Unavailable: raylite's registry did not respond, or is busy.

    Example:
        ```python
        for name, used in raylite.usage("tenant-*", since="7 days ago").items():
            print(name, used.total.rows_read, used.size_bytes)

        for name, used in raylite.usage("tenant-*", since="1 hour ago", sort_by="p95_ms", limit=10).items():
            print(name, used.requests, used.mean_ms, used.p95_ms)
        ```
    """
    check_is_string(pattern, "the pattern")
    period = format_period(since, until)
    if sort_by is not None and sort_by not in USAGE_ORDERS:
        raise ParameterError(f"cannot sort by {sort_by!r}", f"Use one of {', '.join(USAGE_ORDERS)}.")
    if limit is not None and (type(limit) is not int or limit < 1):
        raise ParameterError(f"{limit!r} is not a valid limit", "Use a positive number of databases.")
    admin, selected = choose_admin(pattern, token)
    if not pattern:
        return {}
    if sort_by is None and limit is None:
        return {one.database: one for one in background.run(admin.send(ops.ListUsage(selected, *period)))}
    order = cast("ops.SizeOrder", sort_by or USAGE_ORDERS[0])
    listing = ops.ListSizes(
        selected, order, order != "name", with_usage=True, since=period[0], until=period[1], fresh=True
    )
    return background.run(_rank(admin, listing, limit or sys.maxsize))


async def _rank(admin: Admin, listing: ops.ListSizes, limit: int) -> dict[str, Usage]:
    found: dict[str, Usage] = {}
    for offset in range(0, limit, limits.HTTP_PAGE_MOST):
        page = await admin.send(
            replace(listing, offset=offset, limit=min(limit - offset, limits.HTTP_PAGE_MOST))
        )
        found |= {one.name: cast("Usage", one.usage) for one in page.databases}
        if offset + len(page.databases) >= page.total or not page.databases:
            break
    return found
