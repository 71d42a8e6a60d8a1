"""Tracks the newest bookmark that a session has seen, which its next query must also see.

This gives sequential consistency: the bookmark only advances, every query carries it, and the primary or replica that
responds has reached it. Without a session, every query goes to the primary.
"""

from __future__ import annotations

import msgspec

from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError, ParameterError

FIRST_UNCONSTRAINED = "first-unconstrained"
FIRST_PRIMARY = "first-primary"
ALWAYS_PRIMARY = "always-primary"


class SessionState(msgspec.Struct, frozen=True):
    """What a client session remembers between queries, so that it never reads older data than it has already seen.

    Attributes:
        bookmark: The newest bookmark that the session has seen, or None.
        text: The text form of `bookmark`, or "".
        needs_primary: Whether only the primary may serve the next query.
        always_primary: Whether only the primary may serve any query.
    """

    bookmark: Bookmark | None = None
    text: str = ""
    needs_primary: bool = False
    always_primary: bool = False

    def advance_bookmark(self, text: str) -> SessionState:
        """Return the session's state after a response or error that carried the bookmark (log position) `text`.

        The new state has the newer of `text` and the current bookmark. Replicas may serve its next query,
        unless `always_primary` is set. An empty `text` changes nothing.

        Raises `BookmarkError` if the bookmark is malformed or belongs to another database.
        """
        if not text or (text == self.text and self.needs_primary == self.always_primary):
            return self
        seen = Bookmark.parse(text)
        known = self.bookmark
        if known is not None and seen.history != known.history:
            raise BookmarkError(
                text, f"belongs to another database (the session's current bookmark is {self.text!r})"
            )
        if known is not None and seen <= known:
            seen = known
            text = self.text
        return SessionState(seen, text, self.always_primary, self.always_primary)

    def with_minimum_bookmark(self, text: str) -> SessionState:
        """Return a session state whose next query must see the write at the bookmark (log position) `text`.

        If the next query had to go to the primary, it still must. After a write whose outcome is unknown, pass
        `FIRST_PRIMARY` as `text`. The next query then goes to the primary, which alone knows that outcome.

        Raises `BookmarkError` if the bookmark is malformed or belongs to another database.
        """
        _check_is_text(text)
        if text == FIRST_PRIMARY:
            return msgspec.structs.replace(self, needs_primary=True)
        return msgspec.structs.replace(self.advance_bookmark(text), needs_primary=self.needs_primary)


ALWAYS_PRIMARY_SESSION_STATE = SessionState(needs_primary=True, always_primary=True)
"""The state for queries without a session, which all go to the primary."""


def initial_session_state(constraint: str = FIRST_UNCONSTRAINED) -> SessionState:
    """Return the state of a new session.

    `constraint` is "first-unconstrained", "first-primary", "always-primary", or a bookmark that the first query must
    see. Anything else raises `BookmarkError`.
    """
    _check_is_text(constraint)
    if constraint == FIRST_UNCONSTRAINED:
        return SessionState()
    if constraint == FIRST_PRIMARY:
        return SessionState(needs_primary=True)
    if constraint == ALWAYS_PRIMARY:
        return ALWAYS_PRIMARY_SESSION_STATE
    try:
        return SessionState(Bookmark.parse(constraint), constraint)
    except BookmarkError as error:
        advice = f"Start the session with a bookmark, {FIRST_UNCONSTRAINED!r}, {FIRST_PRIMARY!r} or {ALWAYS_PRIMARY!r}."
        raise BookmarkError(error.bookmark, error.reason, advice) from None


def _check_is_text(bookmark: object) -> None:
    if not isinstance(bookmark, str | None):  # `get_bookmark` returns None for a new session
        raise ParameterError(
            f"a bookmark must be a string, not {type(bookmark).__name__}",
            "Pass the `bookmark` attribute of a session or a result.",
        )
