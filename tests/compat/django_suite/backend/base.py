"""The backend, and which of Django's tests it cannot pass."""

from __future__ import annotations

from functools import cached_property

from raylite.integrations.dbapi import django_backend

SKIPPED = {
    "An answer does not say how a column was declared, so without a model dates are texts": {
        "schema.tests.SchemaTests.test_add_datefield_and_datetimefield_use_effective_default",
        "timezones.tests.LegacyDatabaseTests.test_cursor_execute_returns_naive_datetime",
        "timezones.tests.NewDatabaseTests.test_cursor_execute_returns_naive_datetime",
    },
    "They are about the names of SQLite's files": {
        "backends.sqlite.test_creation.TestDbSignatureTests.test_custom_test_name",
        "backends.sqlite.test_creation.TestDbSignatureTests.test_get_test_db_clone_settings_name",
    },
    "The backend knows that it has JSON functions, and does not ask": {
        "backends.sqlite.test_features.FeaturesTests.test_supports_json_field_operational_error",
    },
    "It times Django's XML parser, and fails on a busy machine": {
        "serializers.test_deserialization.TestDeserializer.test_crafted_xml_performance",
    },
    "It writes on two connections in turns, both in transactions: here the second one waits for the first": {
        "delete_regress.tests.DeleteLockingTest.test_concurrent_delete",
    },
}


class Features(django_backend.RayliteDatabaseFeatures):
    @cached_property  # one of the tests assigns to it
    def django_test_skips(self) -> dict[str, set[str]]:  # type: ignore[override]  # Django's is one, too
        return {**super().django_test_skips, **SKIPPED}


class DatabaseWrapper(django_backend.DatabaseWrapper):
    features_class = Features
