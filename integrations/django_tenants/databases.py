"""Names, creates and deletes the databases of tenants."""

from __future__ import annotations

import re
import sys
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from raylite.client import catalogue, connecting, known_databases
from raylite.client.sync import Database
from raylite.integrations.dbapi.django_backend import token_of
from raylite.integrations.dbapi.errors import translate_to_dbapi_errors
from raylite.integrations.django_tenants.current import (
    TEMPLATE,
    checked_tenant_name,
    enclosing_visits,
    visiting,
)
from raylite.integrations.django_tenants.deferred import BlockOrDecorator
from raylite.integrations.django_tenants.visit import NoTenant, Visit
from raylite.protocol.database_limits import DatabaseLimits
from raylite.protocol.errors import DatabaseExists, DatabaseNotFound, InvalidName
from raylite.protocol.names import checked_database_name
from raylite.router.remote.address import database_name

APP: Final = "raylite.django.tenants"
"""The name of both the backend and the application."""


class TenantDatabases:
    """The databases that one entry of DATABASES selects. A *target* is a database's name or URL."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._base, self._prefix, self._suffix = _split_pattern(settings["NAME"])
        self._options = settings["OPTIONS"]
        self.token = token_of(settings)

    def target(self, name: str) -> str:
        """Return the target of a tenant or of `TEMPLATE`."""
        if name == TEMPLATE:
            return f"{self._base}template-{self._prefix.rstrip('-_')}{self._suffix}"
        return self._base + checked_database_name(self._prefix + name + self._suffix)

    def pattern(self, tenants: str = "*") -> str:
        """Return the target that selects the tenants whose names match a GLOB pattern."""
        return self._base + self._prefix + tenants + self._suffix

    def tenant_of(self, target: str) -> str:
        """Return the tenant of a database that matches the pattern."""
        return database_name(target).removeprefix(self._prefix).removesuffix(self._suffix)

    def names(self, tenants: str = "*") -> list[str]:
        """Return the names of the tenants that match a GLOB pattern."""
        return sorted(map(self.tenant_of, catalogue.list_databases(self.pattern(tenants), token=self.token)))

    def overlaps(self, other: TenantDatabases) -> bool:
        """Return whether a database could belong to both patterns."""
        return (
            self._base == other._base
            and (self._prefix.startswith(other._prefix) or other._prefix.startswith(self._prefix))
            and (self._suffix.endswith(other._suffix) or other._suffix.endswith(self._suffix))
        )

    def known(self, name: str) -> Database | None:
        """Return the handle that this process's connections to a tenant use, without a request."""
        return known_databases.find(self.target(name), self._options.get("region"), self.token)

    def look_up(self, name: str, *, create: bool = False) -> Database:
        """Return a new handle, which later connections then use."""
        target = self.target(name)
        region = self._options.get("region")
        database = connecting.connect(
            target, create=create, region=region, placement=self._placement, token=self.token
        )
        known_databases.add(target, region, self.token, database)
        return database

    def current_id(self, name: str) -> str:
        """Return the id of the database that has a tenant's name now. Another process may have replaced it.

        A read tests a known handle. Unlike a lookup, it needs only the nearest replica, and not the registry.
        """
        if (database := self.known(name)) is not None:
            with suppress(DatabaseNotFound):
                database.with_session().execute("SELECT 1", timeout=self._options.get("timeout"))
                return database._inner._executor.database_id
        return self.look_up(name)._inner._executor.database_id

    def fork_template(self, target: str, limits: DatabaseLimits | None = None) -> Database:
        """Copy the template to a new database."""
        try:
            source = connecting.connect(self.target(TEMPLATE), token=self.token)
        except DatabaseNotFound as error:
            error.advice = "Run `manage.py migrate`, which creates this template."
            raise
        known_databases.forget(database_name(target))
        return source.fork(database_name(target), placement=self._placement, limits=limits)

    @property
    def _placement(self) -> str:
        return str(self._options.get("placement", "auto"))


@lru_cache
def _split_pattern(target: str) -> tuple[str, str, str]:
    """Return the start of the URL, if there is one, and the text before and after the `*`."""
    found = re.fullmatch(r"(.*/db/|)([\w-]+)\*([\w-]*)/?", target, re.ASCII)
    # The pattern must select neither the template nor the databases of tests.
    if found is None or any(f"{own}{found[2]}".startswith(found[2]) for own in ("template-", "test_")):
        raise ImproperlyConfigured(
            f"With the ENGINE {APP!r}, NAME must have a prefix of its own and one *, as in 'tenant-*' or "
            "'http://HOST:8787/db/tenant-*'."
        )
    return found[1], found[2], found[3]


def tenant_alias() -> str:
    """Return the key of DATABASES that has the tenants."""
    found = [alias for alias, settings in connections.settings.items() if settings["ENGINE"] == APP]
    if len(found) != 1:
        raise ImproperlyConfigured(f"Exactly one entry of DATABASES must have the ENGINE {APP!r}.")
    return found[0]


def configured_databases() -> TenantDatabases:
    """Return the tenants' databases of the project's settings."""
    return reachable_databases(connections.settings[tenant_alias()])


def reachable_databases(settings: Mapping[str, Any]) -> TenantDatabases:
    """Return the databases of an entry of DATABASES. In a test run, raise `NoTenant` while they are the real ones."""
    if _is_test_run() and settings["TEST"]["NAME"] != settings["NAME"]:
        raise NoTenant(
            f"A test run cannot use the real tenants, {database_name(settings['NAME'])!r}. Nothing was run. Django "
            "creates the tests' own tenants only for tests that declare the database. Use TestCase, `databases` or "
            "pytest-django's `db` fixture."
        )
    return TenantDatabases(settings)


def identify_database(visit: Visit) -> str | None:
    """Return the id of a visit's database, or None if it has none. Before its first query, this costs a read."""
    if visit.name is not None and visit.database_id is None:
        with (
            connections[tenant_alias()].wrap_database_errors,
            translate_to_dbapi_errors(),
            # A tenant without a database has no rows to protect. Neither has one in a test that may not use it.
            suppress(DatabaseNotFound, InvalidName, NoTenant),
        ):
            visit.database_id = configured_databases().current_id(visit.name)
    return visit.database_id


def _is_test_run() -> bool:
    """Django's runner prepares the environment before it imports tests. pytest-django does so only afterwards."""
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data") or "pytest_django.plugin" in sys.modules


def create_tenant(name: str, *, limits: DatabaseLimits | None = None) -> Database:
    """Create a tenant as a fork of the template, and return a handle. By URL, this needs an `admin` token.

    Args:
        name: The tenant's name.
        limits: The `DatabaseLimits` of its database.

    Raises:
        DatabaseExists: The tenant exists, or one whose name differs only in case, which a host name would ignore.
        DatabaseNotFound: `manage.py migrate` has not yet created the template.
        InvalidName: The name is invalid, or too long.
    """
    databases = configured_databases()
    target = databases.target(checked_tenant_name(name))
    any_case = "".join(f"[{one.lower()}{one.upper()}]" if one.isalpha() else one for one in name)
    if twins := databases.names(any_case):
        raise DatabaseExists(database_name(databases.target(twins[0])))
    return databases.fork_template(target, limits)


def delete_tenant(name: str) -> None:
    """Delete a tenant's database, as `raylite.delete_database` does.

    Args:
        name: The tenant's name.
    """
    databases = configured_databases()
    catalogue.delete_database(databases.target(checked_tenant_name(name)), token=databases.token)
    for visit in enclosing_visits():
        if visit.name == name:
            visit.forget_database()


def list_tenants() -> list[str]:
    """Return the names of all tenants, sorted."""
    return configured_databases().names()


def temporary_tenant(name: str) -> BlockOrDecorator[str]:
    """Create a tenant for a test, make it the current one for the block, and then delete it.

    Args:
        name: The tenant's name, which is also the value of the block.
    """
    return BlockOrDecorator(partial(_temporary_tenant, name), name)


@contextmanager
def _temporary_tenant(name: str) -> Generator[None]:
    # This fails in a test that may not use the database.
    connections[tenant_alias()].ensure_connection()
    create_tenant(name)
    try:
        with visiting(name):
            yield
    finally:
        delete_tenant(name)
