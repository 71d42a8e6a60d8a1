"""The databases of a test run: a template of its own, and the tenant that tests have by default."""

from __future__ import annotations

from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured

from raylite.integrations.dbapi.django_backend import TestDatabaseCreation
from raylite.integrations.django_tenants.current import TEMPLATE, set_default_tenant, template
from raylite.integrations.django_tenants.databases import TenantDatabases

DEFAULT_TEST_TENANT: Final = "testserver"
"""The host of Django's test client, so that a function that reads the subdomain finds this tenant."""


class TestTenantsCreation(TestDatabaseCreation):
    """Treats all databases that match the tests' pattern, such as `test_tenant-*`, as Django's test database."""

    def _databases(self, pattern: str) -> TenantDatabases:
        return TenantDatabases({**self.connection.settings_dict, "NAME": pattern})

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:
        settings = self.connection.settings_dict
        if self._databases(self._get_test_db_name()).overlaps(TenantDatabases(settings)):
            raise ImproperlyConfigured(
                "The patterns NAME and TEST['NAME'] overlap, so the tests would delete real tenants. "
                "Give each a prefix of its own."
            )
        # The tenants are the tests' own for as long as the two names are equal.
        pattern = settings["TEST"]["NAME"] = super()._create_test_db(verbosity, autoclobber, keepdb)
        return pattern

    def create_test_db(self, *arguments: Any, **options: Any) -> str:
        """Migrate the template, and fork the default tenant from it."""
        with template():
            pattern = super().create_test_db(*arguments, **options)
        databases = self._databases(pattern)
        self._delete_tenants(databases)  # `--keepdb` keeps only the template
        databases.fork_template(databases.target(DEFAULT_TEST_TENANT))
        set_default_tenant(DEFAULT_TEST_TENANT)
        return pattern

    def destroy_test_db(self, *arguments: Any, **options: Any) -> None:
        """Delete the template and all tenants."""
        set_default_tenant(None)
        super().destroy_test_db(*arguments, **options)

    def setup_worker_connection(self, _worker_id: int) -> None:
        """Use the clones, in a process of `manage.py test --parallel`."""
        set_default_tenant(DEFAULT_TEST_TENANT)
        super().setup_worker_connection(_worker_id)
        self.connection.settings_dict["TEST"]["NAME"] = self.connection.settings_dict["NAME"]

    def _create_database(self, name: str) -> None:
        self._databases(name).look_up(TEMPLATE, create=True)

    def _exists(self, name: str) -> bool:
        databases = self._databases(name)
        return bool(databases.names()) or super()._exists(databases.target(TEMPLATE))

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:
        pattern = self.get_test_db_clone_settings(suffix)["NAME"]
        self._destroy_test_db(pattern, verbosity)
        for name in (TEMPLATE, DEFAULT_TEST_TENANT):
            TenantDatabases(self.connection.settings_dict).fork_template(
                self._databases(pattern).target(name)
            )

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        databases = self._databases(test_database_name)
        self._delete_tenants(databases)
        super()._destroy_test_db(databases.target(TEMPLATE), verbosity)

    def _delete_tenants(self, databases: TenantDatabases) -> None:
        for name in databases.names():
            super()._destroy_test_db(databases.target(name), 0)
