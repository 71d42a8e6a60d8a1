"""The Django backend whose connection is the current tenant's."""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy
from typing import Any, Final, Self

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db.transaction import TransactionManagementError

from raylite import dbapi
from raylite.client.sync import Database
from raylite.integrations.dbapi import django_backend
from raylite.integrations.dbapi.errors import translate_to_dbapi_errors
from raylite.integrations.django_tenants.current import (
    current_tenant,
    current_visit,
    default_visit,
    enclosing_visits,
)
from raylite.integrations.django_tenants.databases import APP, reachable_databases
from raylite.integrations.django_tenants.testing import TestTenantsCreation
from raylite.integrations.django_tenants.visit import NoTenant, Visit
from raylite.policies.session import FIRST_PRIMARY, FIRST_UNCONSTRAINED
from raylite.protocol.errors import DatabaseNotFound

CONNECTION_STATE: Final = (
    "connection", "autocommit", "in_atomic_block", "savepoint_state", "savepoint_ids", "atomic_blocks",
    "commit_on_exit", "needs_rollback", "rollback_exc", "close_at", "closed_in_transaction", "errors_occurred",
    "health_check_enabled", "health_check_done", "run_on_commit", "run_commit_hooks_on_set_autocommit_on",
)  # fmt: skip
"""The attributes in which Django keeps a connection and its transaction."""


def _current_target(settings: dict[str, Any]) -> str:
    if (name := current_tenant()) is None:
        raise NoTenant(
            "No tenant is selected. Nothing was run. Use `with tenant(NAME):`, `manage.py with_tenant NAME COMMAND`, "
            "or a request that TenantMiddleware has given a tenant."
        )
    return reachable_databases(settings).target(name)


class _DbshellClient(django_backend.DbshellClient):
    @classmethod
    def settings_to_cmd_args_env(cls, settings_dict: Any, parameters: Any) -> tuple[list[str], Any]:
        return super().settings_to_cmd_args_env(
            {**settings_dict, "NAME": _current_target(settings_dict)}, parameters
        )


class _Cursor(django_backend.Cursor):
    """Refuses statements inside a block of another tenant than the one in which it was opened."""

    __slots__ = ("tenant",)
    tenant: str | None

    def execute(self, sql: str, parameters: Any = None) -> Self:
        self._check_tenant()
        return super().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Any]) -> Self:
        self._check_tenant()
        return super().executemany(sql, parameters)

    def executescript(self, sql: str) -> Self:
        self._check_tenant()
        return super().executescript(sql)

    def _check_tenant(self) -> None:
        visit = current_visit()
        if visit.name not in (self.tenant, None) and visit is not default_visit():
            raise NoTenant(
                f"This cursor belongs to the tenant {self.tenant!r}, but the current one is {visit.name!r}. "
                "Nothing was run. Open a cursor inside each tenant's block."
            )


class DatabaseWrapper(django_backend.DatabaseWrapper):
    """A thread's wrapper, whose `CONNECTION_STATE` belongs to the current visit.

    Under ASGI, a block begins on another thread than the one that runs its queries, so it could not swap the wrapper.
    Nothing is left to reset when a block ends.
    """

    has_tenants = True
    client_class = _DbshellClient
    creation_class = TestTenantsCreation

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._state_without_tenant: dict[str, Any] = {}
        self._initial_state: dict[str, Any] = {}
        super().__init__(*arguments, **options)
        self._initial_state = _copy_values(self.state)
        self._state_without_tenant = _copy_values(self.state)

    @property
    def state(self) -> dict[str, Any]:
        """The values of `CONNECTION_STATE`."""
        visit = current_visit()
        if visit.name is None:
            return self._state_without_tenant
        if (state := visit.states.get(self)) is None:
            state = visit.states[self] = _copy_values(self._initial_state)
        return state

    @property
    def cookie_owner(self) -> str | None:
        """The current tenant."""
        return current_tenant()

    def get_connection_params(self) -> dict[str, Any]:
        """Return the arguments for the current tenant, or raise `NoTenant`."""
        params = {**super().get_connection_params(), "name": _current_target(self.settings_dict)}
        if params.get("create"):
            raise ImproperlyConfigured("Tenants do not support the option 'create'. Use `create_tenant`.")
        if not apps.is_installed(APP):  # it keeps Django's caches of rows apart
            raise ImproperlyConfigured(f"Add {APP!r} to INSTALLED_APPS.")
        return params

    def get_new_connection(self, conn_params: dict[str, Any]) -> dbapi.Connection:
        """Open a connection to the visit's database. Only a request has a bookmark from which to read a replica."""
        visit = current_visit()
        has_bookmark = visit.is_request and not visit.has_ended
        if conn_params["consistency"] == FIRST_UNCONSTRAINED and not has_bookmark:
            conn_params = {**conn_params, "consistency": FIRST_PRIMARY}
        if (database_id := visit.database_id) is not None:
            conn_params = {**conn_params, "name": self._handle_of(visit, database_id)}
        connection = visit.connections[self] = super().get_new_connection(conn_params)
        return connection

    def _handle_of(self, visit: Visit, database_id: str) -> Database:
        """Return a handle, with which a connection cannot pass from a deleted tenant to its namesake."""
        assert visit.name is not None
        databases = reachable_databases(self.settings_dict)
        with translate_to_dbapi_errors():
            database = databases.known(visit.name) or databases.look_up(visit.name)
            if database._inner._executor.database_id != database_id:
                raise DatabaseNotFound(database.name)
        return database

    def create_cursor(self, name: str | None = None) -> django_backend.Cursor:
        """Return a cursor, unless the caller is inside another tenant's `atomic()`, which would not cover it."""
        inner = current_visit()
        for outer in enclosing_visits():
            if outer is not inner and outer.in_transaction(self):
                raise TransactionManagementError(
                    f"A transaction of the tenant {outer.name!r} cannot include a query of {inner.name!r}. "
                    "Run the query outside that atomic() block, or in transaction.on_commit()."
                )
        cursor = _Cursor(self._connection_for_request())
        cursor.tenant = inner.name
        return cursor


def _copy_values(state: dict[str, Any]) -> dict[str, Any]:
    return {name: copy(value) for name, value in state.items()}


def _state_property(name: str) -> property:
    return property(lambda self: self.state[name], lambda self, value: self.state.__setitem__(name, value))


for _name in CONNECTION_STATE:
    setattr(DatabaseWrapper, _name, _state_property(_name))
