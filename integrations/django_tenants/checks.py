"""Refuses settings with which tenants would share data. They are no system checks, which servers do not run."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any, Final

from django.conf import settings
from django.core.cache.backends.base import default_key_func, get_key_func
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from raylite.integrations.django_tenants.blocks import Block
from raylite.integrations.django_tenants.databases import APP
from raylite.integrations.django_tenants.visit import Visit

_DUMMY_CACHE: Final = "django.core.cache.backends.dummy.DummyCache"
_ENGINES: Final = "django.contrib.sessions.backends"
_MIDDLEWARE_WITH_DATA: Final = {
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.cache.FetchFromCacheMiddleware",
    "django.middleware.cache.UpdateCacheMiddleware",
}
_TENANT_MIDDLEWARE: Final = "raylite.integrations.django_tenants.middleware.TenantMiddleware"


def check_settings() -> None:
    """Raise `ImproperlyConfigured` if tenants would share a cache's entries, sessions or a thread's context."""
    for alias, cache in settings.CACHES.items():
        is_deliberate = cache.get("KEY_FUNCTION") and get_key_func(cache["KEY_FUNCTION"]) is default_key_func
        if not is_deliberate and _is_shared(cache):
            raise ImproperlyConfigured(
                f"Tenants would share the entries of CACHES[{alias!r}], or inherit those of a deleted namesake. Set "
                f"its KEY_FUNCTION to '{APP}.cache_key', or call that from your own. To share the entries on "
                "purpose, set it to 'django.core.cache.backends.base.default_key_func'."
            )
    if _are_sessions_shared():
        raise ImproperlyConfigured(
            f"With the SESSION_ENGINE {settings.SESSION_ENGINE!r}, one tenant's session data would be valid in all "
            f"others. Use '{_ENGINES}.db', or a cache whose KEY_FUNCTION is '{APP}.cache_key'."
        )
    if getattr(sys.flags, "thread_inherit_context", False):
        raise ImproperlyConfigured(
            "A pool's thread would keep the tenant of the request that started it, also when it works for other "
            "tenants. Set PYTHON_THREAD_INHERIT_CONTEXT=0."
        )


def check_middleware() -> None:
    """Raise `ImproperlyConfigured` if a middleware would store a tenant's data before the request has its tenant."""
    classes = {path: _classes_of(import_string(path)) for path in settings.MIDDLEWARE}
    position = next((index for index, one in enumerate(classes.values()) if _TENANT_MIDDLEWARE in one), 0)
    for path in [*classes][:position]:
        if classes[path] & _MIDDLEWARE_WITH_DATA:
            raise ImproperlyConfigured(
                f"{path} would run without a tenant, so all tenants would share what it stores. "
                f"Put '{APP}.TenantMiddleware' before it."
            )


def _is_shared(cache: dict[str, Any]) -> bool:
    """Return whether two databases that have had one name get the same keys. It runs no query."""
    if cache["BACKEND"] == _DUMMY_CACHE:
        return False
    function = get_key_func(cache.get("KEY_FUNCTION"))
    keys = set()
    for database_id in ("1" * 32, "2" * 32):
        try:
            with Block(Visit("acme", database_id=database_id)):
                keys.add(function("key", "", 1))
        except Exception:  # noqa: BLE001 - it needs a real tenant, so it does not ignore tenants
            return False
    return len(keys) == 1


def _are_sessions_shared() -> bool:
    classes = _classes_of(import_module(settings.SESSION_ENGINE).SessionStore)
    if classes & {f"{_ENGINES}.cache.SessionStore", f"{_ENGINES}.cached_db.SessionStore"}:
        cache = settings.CACHES.get(settings.SESSION_CACHE_ALIAS)
        return cache is not None and _is_shared(cache)
    return bool(classes & {f"{_ENGINES}.file.SessionStore", f"{_ENGINES}.signed_cookies.SessionStore"})


def _classes_of(thing: object) -> set[str]:
    return {f"{one.__module__}.{one.__qualname__}" for one in getattr(thing, "__mro__", ())}
