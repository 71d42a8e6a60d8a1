"""The limits reference, from the constants that users meet and their docstrings."""

from __future__ import annotations

import griffe

from raylite.protocol import limits
from tools.reference.docstrings import Docstring
from tools.reference.markdown import page, table

INTRODUCTION = """\
Only the limits described as defaults can be changed.
Query and transaction timeouts, result sizes, SQLite's memory and the lease are [settings](settings.md).
You can also [limit one database's size](../guides/usage.md#limits).
Requests to D1's routes must also stay within [D1's own SQL limits](../guides/d1.md#what-is-the-same), which do not
apply at a database's URL."""

SECTIONS = {
    "Sizes": """DATABASE_BYTES NAME_CHARACTERS SQL_BYTES PARAMETERS VALUE_BYTES ROW_BYTES SCRIPT_BYTES BATCH_STATEMENTS
        FILE_INSERT_BYTES FILE_RESULT_STATEMENTS
        MANY_ROWS ERROR_MESSAGE_CHARACTERS""",
    "Timeouts": "STUCK_SECONDS LONG_QUERY_SECONDS CONFIRM_SECONDS PATTERN_SECONDS MIGRATION_STATEMENT_SECONDS",
    "Queues, retries and routing": """WAITING_QUERIES UNSENT_RESULT_BYTES MAX_UNSENT_RESULT_BYTES
        CONNECTION_QUERIES REMEMBERED_KEYS MIN_REMEMBERED_KEYS REMEMBERED_KEY_BYTES
        OUTCOME_BYTES
        BOOKMARK_WAIT_SECONDS ROUTING_LAG_MS""",
    "Read-only transactions": """READ_TRANSACTIONS READ_TOKEN_TRANSACTIONS WAITING_READ_TRANSACTIONS
        READ_TRANSACTION_WAL_BYTES
        READ_TRANSACTION_GRACE_SECONDS""",
    "Cursors and `executemany`": """CURSORS CURSOR_BYTES CURSOR_FREE_BYTES CURSOR_LEASE_SECONDS
        CURSOR_IDLE_SECONDS MANY_CHUNK_BYTES""",
    "Live queries": "WATCHERS HOST_WATCHERS",
    "Change feed": "FEED_KEEP_SECONDS FEED_KEEP_BYTES FEED_TABLES",
    "Functions": "CALL_BYTES CALL_OUTPUT_BYTES CALL_PROCESSES CALL_IDLE_SECONDS",
    "Vector search": "VECTOR_DIMENSIONS VECTOR_EXACT_ROWS VECTOR_CANDIDATES",
    "Import and export": "TRANSFER_BYTES TRANSFERS TRANSFER_IDLE_SECONDS",
    "HTTP API": """D1_SQL_BYTES D1_VALUE_BYTES D1_RESULT_BYTES D1_REQUEST_SECONDS HTTP_BODY_BYTES HTTP_BODY_SECONDS
        HTTP_SENDING_SECONDS HTTP_KEEPALIVE_SECONDS HTTP_REQUESTS HTTP_MEMORY_BYTES HTTP_TURN_SECONDS
        HTTP_HEAD_BYTES HTTP_ADMIN_BODY_BYTES HTTP_PIPELINED_REQUESTS HTTP_PAGE HTTP_PAGE_MOST HTTP_UPLOAD_BYTES
        HTTP_TRANSFERS HTTP_CLIENT_EXPORTS HTTP_SPOOL_BYTES HTTP_POLL_SECONDS HTTP_FILE_SECONDS HTTP_STREAMS
        HTTP_DATABASE_QUERIES
        HTTP_STRANGERS TOKENS DERIVED_TOKENS TOKENS_PER_PAGE TOKENS_SECONDS ACCESS_RECHECK_SECONDS""",
    "Connections by URL": """HRANA_BODY_BYTES HRANA_RESPONSE_BYTES HRANA_STEPS HRANA_STREAMS HRANA_IDLE_SECONDS
        HRANA_RESULT_VALUES HRANA_STORED_STATEMENTS HRANA_STORED_CHARACTERS URL_CLIENT_QUERIES
        URL_HTTP_QUERIES URL_TURN_SECONDS KNOWN_DATABASES
        BOOKMARK_COOKIES
        URL_SILENCE_SECONDS URL_DEAD_PEER_SECONDS URL_WEBSOCKET_TOKENS WEBSOCKET_FRAME_BYTES WEBSOCKET_MEMORY_BYTES""",
    "GraphQL": "MAX_GRAPHQL_BODY_BYTES GRAPHQL_TOKENS GRAPHQL_DATASETS GRAPHQL_GROUPS GRAPHQL_RESPONSE_FIELDS",
    "Cluster": """FOLLOWERS FOLLOWER_NODES RESTART_WAIT_SECONDS FOLLOWER_GONE_SECONDS HIBERNATE_SECONDS
        METRICS_SECONDS HEAD_RECONNECT_SECONDS SILENT_NODE_SECONDS REFUSING_NODE_SECONDS
        DRAIN_TRANSACTION_SECONDS DRAIN_WAIT_SECONDS""",
    "Disks": """WAL_PAUSE_BYTES WAL_SNAPSHOT_BYTES
        QUARANTINE_BYTES QUARANTINE_FILES""",
    "Cold storage": """COLD_WAITING_BYTES COLD_RETENTION_SECONDS
        COLD_CACHE_BYTES LAST_UPLOAD_SECONDS ERASE_WAIT_SECONDS""",
}
UNITS = {
    "BYTES": ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "bytes")),
    "SECONDS": ((86_400, "d"), (3600, "h"), (60, "min"), (1, "s")),
    "MS": ((1000, "s"), (1, "ms")),
    "CHARACTERS": ((1, "characters"),),
}


def render() -> str:
    """Return docs/reference/limits.md."""
    module = griffe.load(limits.__name__)
    blocks = [INTRODUCTION]
    for title, names in SECTIONS.items():
        rows = []
        for name in names.split():
            docstring = module[name].docstring
            meaning = Docstring(name, docstring and docstring.value).text
            rows.append((meaning, with_unit(name, getattr(limits, name))))
        blocks += [f"## {title}", table(("Limit", "Value"), rows)]
    return page("Limits", "protocol/limits.py", *blocks)


def with_unit(name: str, value: float) -> str:
    """Format a value in the largest unit that divides it."""
    units = UNITS.get(name.rpartition("_")[2], ((1, ""),))
    size, unit = next((one for one in units if value % one[0] == 0), units[-1])
    return f"{value / size:,.10g} {unit}".strip()
