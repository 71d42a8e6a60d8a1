"""Lists databases with their sizes, from the catalogue alone."""

from __future__ import annotations

from typing import Final

from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.protocol.catalogue import DatabaseState
from raylite.protocol.features.usage import UsageRows
from raylite.protocol.operations import DatabaseSize, ListSizes, SizePage

_ORDER_EXPRESSIONS: Final = {
    "name": "name",
    "size_bytes": "size",
    "max_bytes": "max_bytes",
    "used": "1.0 * size / max_bytes",
}


async def list_sizes(catalogue: Catalogue, listing: ListSizes) -> SizePage:
    """Return one page. Any order but by name reads all matching entries."""
    order = f"{_ORDER_EXPRESSIONS[listing.order]} {'DESC' if listing.descending else 'ASC'} NULLS LAST"
    rows: UsageRows = await catalogue.run_statement(
        "SELECT name, region, state, size, limits ->> '$.values.max_bytes' AS max_bytes"
        f" FROM databases LEFT JOIN usage_sizes USING (id) WHERE name GLOB ? ORDER BY {order}, name LIMIT ? OFFSET ?",
        listing.pattern or "*",
        listing.limit,
        listing.offset,
    )
    found = (
        DatabaseSize(name, region, not DatabaseState(state).is_awake, size, max_bytes)
        for name, region, state, size, max_bytes in rows
    )
    return SizePage(tuple(found), await catalogue.count_databases(listing.pattern))
