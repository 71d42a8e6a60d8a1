"""Keeps one tenant's cached rows from reaching another."""

from __future__ import annotations

from collections import UserDict
from contextlib import suppress
from contextvars import ContextVar
from importlib import import_module
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.apps import apps
from django.db import connections

from raylite.client.sync import Database
from raylite.integrations.dbapi.errors import translate_to_dbapi_errors
from raylite.integrations.django_tenants.current import NoTenant, current_tenant, current_visit, default_visit
from raylite.integrations.django_tenants.databases import configured_databases, tenant_alias
from raylite.integrations.django_tenants.visit import Visit
from raylite.protocol.errors import DatabaseNotFound, InvalidName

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
    if visit.database_id is None:
        with (
            connections[tenant_alias()].wrap_database_errors,
            translate_to_dbapi_errors(),
            # A tenant without a database has no rows to protect. Neither has one in a test that may not use it.
            suppress(DatabaseNotFound, InvalidName, NoTenant),
        ):
            visit.database_id = configured_databases().current_id(visit.name)
    return visit.database_id or f"@{visit.name}"


class _TenantDict(UserDict[Any, Any]):
    """A dict with separate items for each database. A tenant that is deleted and created again starts empty."""

    def __init__(self) -> None:
        self._by_database: WeakKeyDictionary[Database, dict[Any, Any]] = WeakKeyDictionary()
        self._by_visit: WeakKeyDictionary[Visit, dict[Any, Any]] = WeakKeyDictionary()

    @property
    def data(self) -> dict[Any, Any]:  # type: ignore[override] # it is never assigned
        visit = current_visit()
        # Until a query has returned, the handle that this process knows may belong to a deleted database.
        is_confirmed = any(one.has_confirmed_database for one in [*visit.connections.values()])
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
    """Replace the dicts in which Django keeps content types and sites, and note which context has set Django up."""
    _is_main_context.set(True)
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
