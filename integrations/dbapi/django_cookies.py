"""The cookies in which Django carries the bookmarks of a user's writes, one for each database."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

from django.conf import settings
from django.http import HttpRequest, HttpResponseBase

from raylite.integrations.dbapi.user import User
from raylite.policies.session import FIRST_PRIMARY
from raylite.protocol import limits

_PREFIX: Final = "raylite-"
_OVERFLOW: Final = f"{_PREFIX}all.primary"
"""Stands for the cookies beyond the limit. It starts every request at the primary. No tenant's name has a dot."""
_SECONDS: Final = 3600
"""Far longer than a replica in use can lag."""

request_cookies: Final[ContextVar[BookmarkCookies | None]] = ContextVar("raylite.cookies", default=None)
"""It outlasts the response, for its streamed content."""


class BookmarkCookies:
    """What a request has brought from each database, and has done to it. An `owner` is a tenant or `db.ALIAS`.

    Attributes:
        is_submission: Whether the request's method is one that writes, such as POST.
        has_ended: Whether the middleware has returned.
    """

    def __init__(self, request: HttpRequest, *, is_submission: bool) -> None:
        self.is_submission = is_submission
        self.has_ended = False
        self._received = {name: value for name, value in request.COOKIES.items() if name.startswith(_PREFIX)}
        self._users: dict[str, User] = {}

    def user(self, owner: str) -> User:
        """Return the user of one database."""
        if (user := self._users.get(name := _PREFIX + owner)) is None:
            user = User(self._received.get(name, ""))
            if _OVERFLOW in self._received:
                user.bookmark = (
                    FIRST_PRIMARY  # unlike that value in its own cookie, it is not replaced after a read
                )
        return self._users.setdefault(name, user)

    def store(self, response: HttpResponseBase) -> None:
        """Set the cookie of each database that the request has tried to write, wherever the session's cookie goes.

        A read's page stays cacheable, and cannot replace a later write's cookie.
        """
        new = {name: user.next_bookmark for name, user in self._users.copy().items() if user.next_bookmark}
        if len({*self._received, *new}) > limits.BOOKMARK_COOKIES and not new.keys() <= self._received.keys():
            new = {_OVERFLOW: "1"}
        for name, value in new.items():
            response.set_cookie(
                name,
                value,
                _SECONDS,
                path=settings.SESSION_COOKIE_PATH,
                domain=settings.SESSION_COOKIE_DOMAIN,
                secure=settings.SESSION_COOKIE_SECURE,
                httponly=True,
                samesite=settings.SESSION_COOKIE_SAMESITE,
            )
