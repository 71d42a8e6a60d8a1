"""What one user of a web application needs from the pooled connections that serve a request."""

from __future__ import annotations

from raylite.policies.session import FIRST_PRIMARY
from raylite.protocol.query import Query


class User:
    """A user who carries a bookmark between requests. Their writes in doubt hold up no other user's reads.

    Attributes:
        bookmark: The untrusted bookmark that the request has brought, or "".
        doubts: The writes in doubt. The user's connections resolve them before their next query.
    """

    def __init__(self, bookmark: str = "") -> None:
        self.bookmark = bookmark
        self.doubts: dict[bytes, Query] = {}
        self._seen = ""
        self._needs_new_bookmark = bookmark == FIRST_PRIMARY

    def record(self, seen: str, *, may_have_written: bool) -> None:
        """Note a connection's bookmark after it has served this user."""
        self._seen = max(self._seen, seen)
        self._needs_new_bookmark |= may_have_written

    @property
    def start(self) -> str:
        """The bookmark that the next query must see. Once one has succeeded, that includes `bookmark`."""
        return self._seen or self.bookmark

    @property
    def next_bookmark(self) -> str:
        """Where the user's next request must start, or "" if `bookmark` still applies."""
        if self.doubts:
            return FIRST_PRIMARY
        return self._seen if self._needs_new_bookmark else ""
