"""Reports the usage of many databases."""

from __future__ import annotations

from raylite.client.catalogue import check_is_string, choose_admin
from raylite.client.moments import Moment, format_period
from raylite.protocol import operations as ops
from raylite.protocol.features.usage import Usage
from raylite.router.background import background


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
    period = format_period(since, until)
    admin, selected = choose_admin(pattern, token)
    found = background.run(admin.send(ops.ListUsage(selected, *period))) if pattern else []
    return {one.database: one for one in found}
