"""Django middleware that reads from the nearest replica, and writes beside the primary."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeVar

from django.conf import settings
from django.db import DatabaseError, connections
from django.http import HttpRequest, HttpResponse
from django.urls import Resolver404, resolve
from django.utils.deprecation import MiddlewareMixin

from raylite.integrations.dbapi.django_backend import DatabaseWrapper, is_request_read_only
from raylite.integrations.dbapi.django_cookies import BookmarkCookies, request_cookies
from raylite.integrations.web import replay
from raylite.integrations.web.django_housekeeping import permit_housekeeping
from raylite.router.background import background

ViewT = TypeVar("ViewT", bound=Callable[..., Any])

_READ_BYTES: Final = 1 << 16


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
def _cookies_of(request: HttpRequest) -> Generator[BookmarkCookies]:
    """A nested request, such as a preview, has the same user. So has a second middleware."""
    outer = request_cookies.get()
    if outer and not outer.has_ended:
        yield outer
        return
    cookies = BookmarkCookies(request, is_submission=request.method not in replay.READING_METHODS)
    request_cookies.set(cookies)
    try:
        yield cookies
    finally:
        cookies.has_ended = True


class BookmarkMiddleware(MiddlewareMixin):
    """Shows users their own writes at any replica, with a cookie for each database that a request has tried to write.

    Put it before every middleware that uses the database. `TenantMiddleware` includes it.
    """

    get_response: Any

    def __call__(self, request: HttpRequest) -> Any:
        if self.async_mode:
            return self.__acall__(request)
        with _cookies_of(request) as cookies:
            cookies.store(response := self._respond(request))
        return response

    async def __acall__(self, request: HttpRequest) -> Any:
        with _cookies_of(request) as cookies:
            cookies.store(response := await self._respond_async(request))
        return response

    def _respond(self, request: HttpRequest) -> Any:
        return self.get_response(request)

    async def _respond_async(self, request: HttpRequest) -> Any:
        return await self.get_response(request)


@contextmanager
def _read_only_if_reading(request: HttpRequest) -> Generator[None]:
    token = is_request_read_only.set(not _may_write(request))
    try:
        yield
    finally:
        is_request_read_only.reset(token)


class ReadOnlyMiddleware(MiddlewareMixin):
    """Makes the database read-only for the views of GET, HEAD and OPTIONS, unless they are marked with `writes`.

    Each transaction from `atomic()` or `ATOMIC_REQUESTS` then reads one snapshot and blocks no writer. Django can
    still write its sessions and its `DatabaseCache`. Put this class last, so that other middleware can write too.
    """

    get_response: Any

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        super().__init__(get_response)
        permit_housekeeping()

    def __call__(self, request: HttpRequest) -> Any:
        if self.async_mode:
            return self.__acall__(request)
        with _read_only_if_reading(request):
            return self.get_response(request)

    async def __acall__(self, request: HttpRequest) -> Any:
        with _read_only_if_reading(request):
            return await self.get_response(request)

    def process_exception(self, request: HttpRequest, error: Exception) -> None:
        """Say how to permit a refused write."""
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
        """Respond in place of the view if the proxy has offered the primary's region."""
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
