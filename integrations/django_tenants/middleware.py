"""Gives each request its tenant."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseNotFound
from django.utils.module_loading import import_string

from raylite.integrations.django_tenants.checks import check_middleware
from raylite.integrations.django_tenants.current import (
    checked_tenant_name,
    current_tenant,
    default_visit,
    visiting,
)
from raylite.integrations.django_tenants.databases import configured_databases
from raylite.integrations.web.django_middleware import BookmarkMiddleware
from raylite.protocol.errors import DatabaseNotFound, InvalidName


class TenantMiddleware(BookmarkMiddleware):
    """Runs each request in the tenant that the function `settings.RAYLITE_TENANT` returns for it.

    The function takes the request, and returns a name, or None for a page that has no tenant. A name that is invalid
    or has no database gets status 404. Put this class before every middleware that uses the database or a cache.
    """

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        if not (function := getattr(settings, "RAYLITE_TENANT", None)):
            raise ImproperlyConfigured(
                "Set RAYLITE_TENANT to a function that returns the name of a request's tenant."
            )
        check_middleware()
        self._name_of = import_string(function) if isinstance(function, str) else function
        super().__init__(get_response)

    def _respond(self, request: HttpRequest) -> Any:
        try:
            name = self._find_tenant(request)
        except Http404:
            return _not_found()
        with visiting(name, is_request=True):
            return self.get_response(request)

    async def _respond_async(self, request: HttpRequest) -> Any:
        try:
            name = await sync_to_async(self._find_tenant)(request)
        except Http404:
            return _not_found()
        with visiting(name, is_request=True):
            return await self.get_response(request)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Respond with 404 if the view's query has found that another process deleted the tenant."""
        cause = getattr(error.__cause__, "__cause__", None)
        if (
            isinstance(cause, DatabaseNotFound)
            and configured_databases().tenant_of(cause.name) == current_tenant()
        ):
            return _not_found()
        return None

    def _find_tenant(self, request: HttpRequest) -> str | None:
        with visiting(None):
            name: str | None = self._name_of(request)
        if name is None:
            return None
        if not isinstance(name, str):
            raise ImproperlyConfigured(
                f"RAYLITE_TENANT must return a str or None, not {type(name).__name__}."
            )
        databases = configured_databases()
        try:
            if databases.known(checked_tenant_name(name)) is None:
                databases.look_up(name)
        except (DatabaseNotFound, InvalidName) as error:
            if default_visit().name is not None and _is_live_server_host(request, name):
                return default_visit().name
            raise Http404 from error
        return name


def _is_live_server_host(request: HttpRequest, name: str) -> bool:
    """Return whether a name was taken from the host of `LiveServerTestCase`, which is not a tenant's."""
    host = request.get_host()
    domain = host.rpartition(":")[0]
    return domain in ("localhost", "127.0.0.1") and name in (host, domain, domain.partition(".")[0])


def _not_found() -> HttpResponse:
    """The project's own 404 page may need a tenant."""
    return HttpResponseNotFound("Not found", content_type="text/plain")
