"""Reports the usage of many databases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raylite.client.catalogue import (
    call_registry_with_retries,
    check_is_string,
    fetch_database_list_page,
    uses_gateway,
)
from raylite.client.features.usage.report import Usage, fetch_usage
from raylite.client.lifecycle import init
from raylite.client.moments import Moment, parse_period_us
from raylite.protocol.features.usage import UsageQuery, UsageRows
from raylite.router.background import background

_DATABASES_PER_REQUEST: Final = 50


def usage(
    pattern: str = "*", since: Moment | None = None, until: Moment | None = None, *, token: str | None = None
) -> dict[str, Usage]:
    """Return the usage of each database whose name matches a pattern. No database is woken.

    Args:
        pattern: A pattern such as `tenant-*`, or a URL that ends with one.
        since: The start of the period. See `Database.usage`.
        until: The end of the period.
        token: For a URL, an API token for all databases.

    Returns:
        The usage by database name, sorted by name.

    Raises:
        ParameterError: A time is invalid.
        Unavailable: raylite's registry did not respond, or is busy.

    Example:
        ```python
        for name, used in raylite.usage("tenant-*", since="7 days ago").items():
            print(name, used.total.rows_read, used.size_bytes)
        ```
    """
    check_is_string(pattern, "the pattern")
    period = parse_period_us(since, until)
    if uses_gateway(pattern, token):
        from raylite.client import by_url  # noqa: PLC0415 - it imports the HTTP library

        names = background.run(by_url.list_databases(pattern, token))
        fetched = (background.run(by_url.find_usage(pattern, token, name, *period)) for name in names)
        return {one.database: one for one in fetched if one is not None}
    init()
    found: dict[str, Usage] = {}
    after = ""
    while pattern and (
        entries := background.run(fetch_database_list_page(pattern, after, _DATABASES_PER_REQUEST)).entries
    ):
        names_by_id, after = {one.database_id: one.name for one in entries}, entries[-1].name
        found |= {one.database: one for one in background.run(fetch_usage(_read, names_by_id, *period))}
    return found


async def _read(queries: Sequence[UsageQuery]) -> list[UsageRows]:
    return await call_registry_with_retries(lambda registry: registry.read_usage(queries))
