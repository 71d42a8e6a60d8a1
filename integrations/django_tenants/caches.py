"""Keeps one tenant's cached rows from reaching another."""

from __future__ import annotations

from collections import UserDict
from importlib import import_module
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.apps import apps
from django.conf import settings
from django.core import checks

from raylite.client.sync import Database
from raylite.integrations.django_tenants.current import Visit, current_tenant, current_visit
from raylite.integrations.django_tenants.databases import APP, configured_databases

_DUMMY_CACHE: Final = "django.core.cache.backends.dummy.DummyCache"


def cache_key(key: str, key_prefix: str, version: int) -> str:
    """Return a cache key that includes the current tenant. Use it as the `KEY_FUNCTION` of each entry of `CACHES`.

    Args:
        key: The application's key.
        key_prefix: The cache's `KEY_PREFIX`.
        version: The key's version.
    """
    return f"{key_prefix}:{version}:{current_tenant() or ''}:{key}"


def check_caches(**_: Any) -> list[checks.CheckMessage]:
    """Report each cache that all tenants would share."""
    return [
        checks.Error(
            f"All tenants share the entries of CACHES[{alias!r}].",
            hint=f"Set its KEY_FUNCTION to '{APP}.cache_key'. To share the entries on purpose, set it to "
            "'django.core.cache.backends.base.default_key_func'.",
            id="raylite.E001",
        )
        for alias, cache in settings.CACHES.items()
        if "KEY_FUNCTION" not in cache and cache["BACKEND"] != _DUMMY_CACHE
    ]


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


def separate_model_caches() -> None:
    """Replace the dicts in which Django keeps content types and sites for the life of the process."""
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
