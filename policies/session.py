"""What a session has seen, and so what its next query must see.

The guarantee is sequential consistency: the bookmark only rises, every query carries it, and whoever answers
has seen at least that much. Without a session every query goes to the primary.
"""

from __future__ import annotations

import msgspec

from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import BookmarkError

FIRST_UNCONSTRAINED = "first-unconstrained"
FIRST_PRIMARY = "first-primary"
ALWAYS_PRIMARY = "always-primary"


class SessionState(msgspec.Struct, frozen=True):
    """One session between two queries.

    bookmark: the highest seen, None before any; text: its own, "" for none; needs_primary: the next query is answered
    by the primary only; stays: so is every later one.
    """

    bookmark: Bookmark | None = None
    text: str = ""
    needs_primary: bool = False
    stays: bool = False

    def advance(self, text: str) -> SessionState:
        """The session after an answer or an error that came with this bookmark ("": with none, nothing changes).

        Raises `BookmarkError`, for a malformed bookmark or one of another database.
        """
        if not text or (text == self.text and self.needs_primary == self.stays):
            return self
        seen, known = Bookmark.parse(text), self.bookmark
        if known is not None and seen.history != known.history:
            raise BookmarkError(
                text, f"belongs to another database (the session's current bookmark is {self.text!r})"
            )
        if known is not None and seen <= known:
            seen, text = known, self.text
        return SessionState(seen, text, self.stays, self.stays)

    def see(self, text: str) -> SessionState:
        """The session, whose next query must see this bookmark, too; who answers is as before. Raises as `advance`.

        FIRST_PRIMARY: what nobody can say of whether it took effect. Only the primary knows, so it answers next.
        """
        if text == FIRST_PRIMARY:
            return msgspec.structs.replace(self, needs_primary=True)
        return msgspec.structs.replace(self.advance(text), needs_primary=self.needs_primary)


PRIMARY_ONLY = SessionState(needs_primary=True, stays=True)
"""The state of whoever has no session."""


def begin(constraint: str = FIRST_UNCONSTRAINED) -> SessionState:
    """A new session: "first-unconstrained", "first-primary", "always-primary", or the bookmark that it must see first.

    Raises `BookmarkError` for anything else.
    """
    if constraint == FIRST_UNCONSTRAINED:
        return SessionState()
    if constraint == FIRST_PRIMARY:
        return SessionState(needs_primary=True)
    if constraint == ALWAYS_PRIMARY:
        return PRIMARY_ONLY
    try:
        return SessionState(Bookmark.parse(constraint), constraint)
    except BookmarkError as error:
        advice = f"Start the session with a bookmark, {FIRST_UNCONSTRAINED!r}, {FIRST_PRIMARY!r} or {ALWAYS_PRIMARY!r}."
        raise BookmarkError(error.bookmark, error.reason, advice) from None
