"""A bookmark that several DB-API connections share."""

from __future__ import annotations

import threading


class Seen:
    """A bookmark that several connections share, so that each connection sees what the others have read and written.

    Pass the same `Seen` object to `connect` for each connection to one database. The object is thread-safe. Only
    connections whose `consistency` permits replicas need it.

    Attributes:
        bookmark: The newest bookmark that any of the connections has seen, or `""`.
        unsure: The number of writes that raised `OutcomeUnknown`. After each such write, every connection sends its
            next query to the primary.

    Example:
        ```python
        from raylite import dbapi

        seen = dbapi.Seen()
        writer = dbapi.connect("shop", seen=seen, autocommit=True)
        reader = dbapi.connect("shop", seen=seen, consistency="first-unconstrained")
        writer.execute("DELETE FROM orders")
        assert reader.execute("SELECT * FROM orders").fetchall() == []
        ```
    """

    def __init__(self) -> None:
        # Reentrant, because a signal handler may use another connection meanwhile.
        self._lock = threading.RLock()
        self.bookmark = ""
        self.unsure = 0

    def _note(self, bookmark: str) -> None:
        """Record that a connection has seen this bookmark."""
        with self._lock:
            self.bookmark = max(self.bookmark, bookmark)
