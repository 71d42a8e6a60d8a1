"""Keeps one tenant's cached rows from reaching another."""

from __future__ import annotations

from collections import UserDict
from contextvars import ContextVar
from importlib import import_module
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.apps import apps
from django.conf import settings
from django.core.cache import caches

from raylite.client.sync import Database
from raylite.integrations.django_tenants.current import current_tenant, current_visit, default_visit
from raylite.integrations.django_tenants.databases import configured_databases, identify_database
from raylite.integrations.django_tenants.visit import NoTenant, Visit

_is_main_context: Final = ContextVar("raylite.is_main_context", default=False)
"""Whether code descends from the caller of `django.setup()`, as a command does. A new thread does not."""


def cache_key(key: str, key_prefix: str, version: int) -> str:
    """Return a cache key that identifies the current tenant's database. Use it as each cache's `KEY_FUNCTION`.

    If the request or block has run no query yet, its first key costs one.

    Args:
        key: The application's key.
        key_prefix: The cache's `KEY_PREFIX`.
        version: The key's version.

    Raises:
        NoTenant: A thread has entered no `tenant` block, so it may be working for any tenant.
    """
    return f"{key_prefix}:{version}:{_namespace(current_visit())}:{key}"


def _namespace(visit: Visit) -> str:
    if visit.name is None:
        if visit is default_visit() and not _is_main_context.get():
            raise NoTenant(
                "No tenant is selected in this thread. The cache was not used. Use `with tenant(NAME):`, or "
                "`with tenant(None):` for entries that belong to no tenant."
            )
        return ""
    return identify_database(visit) or f"@{visit.name}"


class _TenantDict(UserDict[Any, Any]):
    """A dict with separate items for each database. A tenant that is deleted and created again starts empty."""

    def __init__(self) -> None:
        self._by_database: WeakKeyDictionary[Database, dict[Any, Any]] = WeakKeyDictionary()
        self._by_visit: WeakKeyDictionary[Visit, dict[Any, Any]] = WeakKeyDictionary()

    @property
    def data(self) -> dict[Any, Any]:  # type: ignore[override] # it is never assigned
        visit = current_visit()
        # Until a query has returned, the handle that this process knows may belong to a deleted database.
        is_confirmed = any(one._has_confirmed_database for one in [*visit.connections.values()])
        database = configured_databases().known(visit.name) if visit.name and is_confirmed else None
        return (
            self._by_visit.setdefault(visit, {})
            if database is None
            else self._by_database.setdefault(database, {})
        )

    def clear(self) -> None:
        self.data.clear()
        if (name := current_tenant()) and (database := configured_databases().known(name)):
            self._by_database.pop(database, None)


def separate_caches() -> None:
    """Separate Django's default cache, content types and sites, and note which context has set Django up."""
    _is_main_context.set(True)
    if not settings.is_overridden("CACHES"):
        caches["default"].key_func = settings.CACHES["default"]["KEY_FUNCTION"] = cache_key
    if apps.is_installed("django.contrib.contenttypes"):
        options: Any = apps.get_model("contenttypes.ContentType")._meta
        content_types = _TenantDict()
        for manager in (*options.local_managers, *options.managers):  # the latter are copies
            manager._cache = content_types
    if apps.is_installed("django.contrib.sites"):
        sites: Any = import_module("django.contrib.sites.models")
        sites.SITE_CACHE = _TenantDict()
        sites.SiteManager.clear_cache = lambda _: (
            sites.SITE_CACHE.clear()
        )  # Django's would install a plain dict
