"""Django middleware that reads from the nearest replica, and writes beside the primary."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from django.conf import settings
from django.db import DatabaseError, connections
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.urls import Resolver404, resolve
from django.utils.deprecation import MiddlewareMixin

from raylite.integrations.dbapi.django_backend import DatabaseWrapper, is_request_read_only, request_users
from raylite.integrations.dbapi.user import User
from raylite.integrations.web import replay
from raylite.integrations.web.django_cookies import read_bookmark, store_bookmark
from raylite.router.background import background

ViewT = TypeVar("ViewT", bound=Callable[..., Any])

_READ_BYTES: Final = 1 << 16
_is_in_request: Final = ContextVar("raylite.in_request", default=False)


def writes(view: ViewT) -> ViewT:
    """Mark a view that writes in a GET or HEAD request. The middleware then treats the request like a POST.

    For other packages' views, list the prefixes of their paths in the setting `RAYLITE_WRITING_PATHS`.

    Args:
        view: A function, or the result of `as_view()`.
    """
    view.raylite_writes = True  # type: ignore[attr-defined]
    return view


def _may_write(request: HttpRequest) -> bool:
    paths = getattr(settings, "RAYLITE_WRITING_PATHS", ())
    if request.method not in replay.READING_METHODS or request.path_info.startswith(
        paths if isinstance(paths, str) else tuple(paths)
    ):
        return True
    try:
        return hasattr(resolve(request.path_info, getattr(request, "urlconf", None)).func, "raylite_writes")
    except Resolver404:
        return False


def _wrappers() -> list[DatabaseWrapper]:
    return [one for one in connections.all() if isinstance(one, DatabaseWrapper)]


@contextmanager
def _setting(variable: ContextVar[bool], value: bool) -> Generator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


class _ScopedMiddleware(MiddlewareMixin):
    """Runs the later middleware and the view inside `_scope`, under WSGI and ASGI."""

    get_response: Any
    _scope: Callable[..., AbstractContextManager[None]]

    def __call__(self, request: HttpRequest) -> Any:
        if self.async_mode:
            return self.__acall__(request)
        with self._scope(request):
            return self._finish(request, self.get_response(request))

    async def __acall__(self, request: HttpRequest) -> HttpResponseBase:
        with self._scope(request):
            return self._finish(request, await self.get_response(request))

    def _finish(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        return response


class BookmarkMiddleware(_ScopedMiddleware):
    """Shows users their own writes at any replica, with a cookie for each database of the engine `raylite.django`.

    Put it before every middleware that uses the database. `TenantMiddleware` does the same for tenants.
    """

    @contextmanager
    def _scope(self, request: HttpRequest) -> Generator[None]:
        if not _is_in_request.get():  # a nested request, such as a preview, has the same user
            aliases = [one.alias for one in _wrappers() if not one.has_tenants]
            request_users.set({one: User(read_bookmark(request, f"db.{one}")) for one in aliases})
        with _setting(_is_in_request, True):
            yield

    def _finish(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        for alias, user in request_users.get().items():
            store_bookmark(request, response, f"db.{alias}", user.next_bookmark)
        return response


class ReadOnlyMiddleware(_ScopedMiddleware):
    """Makes the database read-only for the views of GET, HEAD and OPTIONS, unless they are marked with `writes`.

    Each transaction from `atomic()` or `ATOMIC_REQUESTS` then reads one snapshot and blocks no writer. Put this
    class last, so that other middleware can still save a session.
    """

    @contextmanager
    def _scope(self, request: HttpRequest) -> Generator[None]:
        with _setting(is_request_read_only, not _may_write(request)):
            yield

    def process_exception(self, request: HttpRequest, error: Exception) -> None:
        """Internal: say how to permit a refused write."""
        code = getattr(error.__cause__, "sqlite_errorcode", None)
        if code == sqlite3.SQLITE_READONLY and not _may_write(request):
            error.add_note(
                f"ReadOnlyMiddleware forbids writes in a {request.method} request. Mark the view with "
                "@raylite.django.middleware.writes, or add its path to RAYLITE_WRITING_PATHS."
            )


class ReplayMiddleware(MiddlewareMixin):
    """Has nginx repeat a writing request in its primary's region, before the view runs.

    The database is the request's tenant, or else the first of raylite's in `DATABASES`. Put this class directly after
    `TenantMiddleware` or `BookmarkMiddleware`, because earlier middleware runs in both regions.
    """

    def process_request(self, request: HttpRequest) -> HttpResponse | None:
        """Internal: respond in place of the view if the proxy has offered the primary's region."""
        offered = request.headers.get(replay.REGIONS_HEADER)
        if not (offered and _may_write(request) and (headers := _replay_headers(offered))):
            return None
        while request.read(_READ_BYTES):  # a close with unread data would reset the connection
            pass
        response = HttpResponse(status=replay.STATUS, headers=headers)
        response._has_been_logged = True  # type: ignore[attr-defined]  # Django would warn of every 4xx
        return response


def _replay_headers(offered: str) -> dict[str, str]:
    for one in sorted(_wrappers(), key=lambda one: not one.has_tenants):
        with suppress(DatabaseError):  # the page has no tenant, or the view will report the error
            one.ensure_connection()
            return background.run(replay.replay_headers(one.connection._router, offered))
    return {}
