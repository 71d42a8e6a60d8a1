"""The settings that an operator can change. Their docstrings are published in docs/reference/settings.md."""

from __future__ import annotations

import msgspec


class Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Timeouts and limits that apply to every database of a system."""

    query_seconds: float = 30.0
    """Timeout of a query whose caller sets none. It includes waits and retries."""
    max_query_seconds: float = 3600.0
    """Maximum timeout that a caller may set. A statement can run until its query times out."""
    transaction_seconds: float = 60.0
    """Maximum duration of an interactive transaction. Other writes wait while one is open."""
    transaction_idle_seconds: float = 10.0
    """Time without a statement after which an interactive transaction is rolled back."""
    sqlite_heap_bytes: int = 512 << 20
    """Maximum memory that SQLite may allocate in one process."""
    result_rows: int = 1_000_000
    """Maximum number of rows that one query or batch returns."""
    result_bytes: int = 256 << 20
    """Maximum size of the rows that one query or batch returns."""
    lease_seconds: float = 2.0
    """Length of a primary's lease. A new primary cannot take over from a hung one until the lease expires."""


DEFAULT_CONFIG = Config()
