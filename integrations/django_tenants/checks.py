"""Django's system checks for settings with which tenants would share data."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any, Final

from django.conf import settings
from django.core import checks
from django.core.cache.backends.base import default_key_func, get_key_func
from django.utils.module_loading import import_string

from raylite.integrations.django_tenants.blocks import Block
from raylite.integrations.django_tenants.databases import APP
from raylite.integrations.django_tenants.visit import Visit

_DUMMY_CACHE: Final = "django.core.cache.backends.dummy.DummyCache"
_SESSIONS: Final = "django.contrib.sessions"
_MIDDLEWARE_WITH_DATA: Final = {
    f"{_SESSIONS}.middleware.SessionMiddleware",
    "django.middleware.cache.FetchFromCacheMiddleware",
    "django.middleware.cache.UpdateCacheMiddleware",
}
_TENANT_MIDDLEWARE: Final = "raylite.integrations.django_tenants.middleware.TenantMiddleware"


def check_caches(**_: Any) -> list[checks.CheckMessage]:
    """Report each cache whose entries tenants would share, unless its settings ask for that."""
    hint = (
        f"Set its KEY_FUNCTION to '{APP}.cache_key', or call that from your own. To share the entries on purpose, "
        "set it to 'django.core.cache.backends.base.default_key_func'."
    )
    found: list[checks.CheckMessage] = []
    for alias, cache in settings.CACHES.items():
        if cache["BACKEND"] == _DUMMY_CACHE:
            continue
        shared = f"All tenants share the entries of CACHES[{alias!r}]."
        if "KEY_FUNCTION" not in cache:
            found.append(checks.Error(shared, hint, id="raylite.E001"))
        elif (function := get_key_func(cache["KEY_FUNCTION"])) is default_key_func:
            continue
        elif _has_same_keys(function, "other"):
            found.append(checks.Warning(shared, hint, id="raylite.W001"))
        elif _has_same_keys(function, "acme"):
            text = f"A new tenant gets the entries of a deleted namesake in CACHES[{alias!r}]."
            found.append(checks.Warning(text, hint, id="raylite.W001"))
    return found


def _has_same_keys(function: Any, other_name: str) -> bool:
    """Return whether a key function treats the tenant `acme` and another database alike. It runs no query."""
    keys = []
    for name, database_id in (("acme", "1" * 32), (other_name, "2" * 32)):
        try:
            with Block(Visit(name, database_id=database_id)):
                keys.append(function("key", "", 1))
        except Exception:  # noqa: BLE001 - it needs a real tenant, so it does not ignore tenants
            return False
    return bool(keys[0] == keys[1])


def check_sessions(**_: Any) -> list[checks.CheckMessage]:
    """Report a session engine that stores all tenants' sessions in one place."""
    if not any(f"{_SESSIONS}.middleware.SessionMiddleware" in one for one in _middleware().values()):
        return []
    store = _classes_of(import_module(settings.SESSION_ENGINE).SessionStore)
    engines = {one for one in ("file", "signed_cookies", "cache", "cached_db") if _store(one) in store}
    if engines & {"cache", "cached_db"}:
        cache = settings.CACHES.get(settings.SESSION_CACHE_ALIAS, {})
        if cache.get("BACKEND") == _DUMMY_CACHE or not _has_same_keys(
            get_key_func(cache.get("KEY_FUNCTION")), "other"
        ):
            return []
    elif not engines:
        return []
    return [
        checks.Warning(
            f"With the SESSION_ENGINE {settings.SESSION_ENGINE!r}, one tenant's session data is valid in all others.",
            f"Use '{_store('db').removesuffix('.SessionStore')}', or a cache whose KEY_FUNCTION is '{APP}.cache_key'.",
            id="raylite.W002",
        )
    ]


def _store(engine: str) -> str:
    return f"{_SESSIONS}.backends.{engine}.SessionStore"


def check_middleware(**_: Any) -> list[checks.CheckMessage]:
    """Report each middleware that would store a tenant's data before the request has its tenant."""
    found: list[checks.CheckMessage] = []
    for path, classes in _middleware().items():
        if _TENANT_MIDDLEWARE in classes:
            return found
        if classes & _MIDDLEWARE_WITH_DATA:
            text = f"{path} runs without a tenant, so all tenants share what it stores."
            found.append(checks.Warning(text, f"Put '{APP}.TenantMiddleware' before it.", id="raylite.W003"))
    return []  # the project chooses its tenants in another way


def check_threads(**_: Any) -> list[checks.CheckMessage]:
    """Report that threads inherit their creator's context, as they can from Python 3.14 on."""
    if not getattr(sys.flags, "thread_inherit_context", False):
        return []
    return [
        checks.Warning(
            "A pool's thread keeps the tenant of the request that started it, also when it works for other tenants.",
            "Set PYTHON_THREAD_INHERIT_CONTEXT=0.",
            id="raylite.W004",
        )
    ]


def _middleware() -> dict[str, set[str]]:
    found = {}
    for path in settings.MIDDLEWARE:
        try:
            found[path] = _classes_of(import_string(path))
        except ImportError:  # the server reports it
            continue
    return found


def _classes_of(thing: object) -> set[str]:
    return {f"{one.__module__}.{one.__qualname__}" for one in getattr(thing, "__mro__", ())}
