"""Python's tests of `sqlite3`, those that apply: the others are skipped, each for a reason."""

from __future__ import annotations

import importlib
import sys
import unittest
from collections.abc import Iterator

import pytest
from tests.compat.sqlite3_suite.conftest import Sqlite3
from tests.support.python_system import PythonSystem

MODULES = ("test_transactions", "test_dbapi", "test_factory", "test_regression", "test_types")
DIFFERENT = {
    "functions, callbacks, limits and blobs of a connection: the database is in another process": """
        test_dbapi.BlobTests test_transactions.IsolationLevel test_dbapi.SerializeTests
        test_dbapi.ClosedConTests.test_closed_create test_dbapi.ClosedConTests.test_closed_set
        test_dbapi.ConnectionTests.test_connection_bad_limit test_dbapi.ConnectionTests.test_connection_limits
        test_dbapi.ConnectionTests.test_interrupt test_dbapi.ConnectionTests.test_use_after_close
        test_dbapi.CursorTests.test_execute_too_many_params
        test_dbapi.ExtensionTests.test_cursor_executescript_too_large
        test_regression.RegressionTests.test_bpo37347 test_regression.RegressionTests.test_collation
        test_regression.RegressionTests.test_executescript_step test_regression.RegressionTests.test_large_sql
        test_regression.RegressionTests.test_table_lock_cursor_non_readonly_select
    """,
    "converters: an answer does not say how a column was declared": """
        test_types.BinaryConverterTests test_types.ColNamesTests test_types.DeclTypesTests test_types.DateTimeTests
        test_types.ObjectAdaptationTests test_regression.RegressionTests.test_convert_timestamp
        test_regression.RecursiveUseOfCursors
    """,
    "a text with NUL characters, which SQLite's functions end early, and lone surrogates are refused": """
        test_dbapi.CursorTests.test_execute_arg_string_with_zero_byte test_factory.TextFactoryTestsWithEmbeddedZeroBytes
        test_dbapi.ExtensionTests.test_cursor_executescript_with test_regression.RegressionTests.test_null_character
        test_regression.RegressionTests.test_surrogates test_types.SqliteTypeTests.test_string_with
    """,
    "a database is no file, and the tests have one": """
        test_dbapi.OpenTests test_dbapi.ConnectionTests.test_failed_open test_dbapi.MultiprocessTests
        test_dbapi.ModuleTests.test_error_code_on_exception test_regression.RegressionTests.test_pragma_schema_version
    """,
    "threads may share a connection": "test_dbapi.ThreadTests test_dbapi.ModuleTests.test_thread_safety",
    "what OR ROLLBACK has ended is lost until the program ends it, too": """
        test_dbapi.SqliteOnConflictTests.test_on_conflict_rollback test_regression.RegressionTests.test_on_conflict
    """,
    "other texts or classes for what a program does wrong": """
        test_dbapi.CursorTests.test_execute_wrong_sql_arg test_dbapi.CursorTests.test_execute_non_iterable
        test_dbapi.CursorTests.test_execute_param_sequence test_dbapi.CursorTests.test_execute_multiple_statements
        test_dbapi.CursorTests.test_execute_with_appended_comments
        test_dbapi.CursorTests.test_cursor_wrong_class test_dbapi.ExtensionTests.test_cursor_executescript_as_bytes
        test_regression.RegressionTests.test_error_msg test_regression.RegressionTests.test_bind_mutating_list
        test_types.SqliteTypeTests.test_too_large_int test_factory.RowFactoryTests.test_sqlite_row_index
    """,
    "how `sqlite3` makes its objects, and guards them while a callback runs": """
        test_dbapi.ClosedConTests.test_closed_call test_dbapi.ConnectionTests.test_connection_bad_reinit
        test_dbapi.ConnectionTests.test_connection_reinit test_dbapi.ModuleTests.test_disallow_instantiation
        test_dbapi.UninitialisedConnectionTests test_factory.ConnectionFactoryTests.test_connection_factory
        test_factory.CursorFactoryTests.test_invalid_factory
        test_factory.RowFactoryTests.test_fake_cursor_class
        test_factory.TextFactoryTests.test_optimized_unicode
        test_regression.RegressionTests.test_connection_constructor
        test_regression.RegressionTests.test_cursor_constructor
        test_regression.RegressionTests.test_recursive_cursor_use
    """,
    "PRAGMA count_changes, which SQLite gave up": "test_transactions.SpecialCommandTests.test_pragma",
}
"""Why a test is none for raylite, and how the names of such tests begin."""
SQLITE3 = Sqlite3()


def installed() -> Iterator[unittest.TestCase]:
    """All of them, unless this Python was installed without."""
    own, sys.modules["sqlite3"] = sys.modules["sqlite3"], SQLITE3
    try:
        for name in MODULES:
            module = importlib.import_module(f"test.test_sqlite3.{name}")
            for suite in unittest.defaultTestLoader.loadTestsFromModule(module):
                assert isinstance(suite, unittest.TestSuite)
                yield from (one for one in suite if isinstance(one, unittest.TestCase))
    except ImportError:
        return
    finally:
        sys.modules["sqlite3"] = own


@pytest.mark.parametrize(
    "case", list(installed()), ids=lambda one: one.id().removeprefix("test.test_sqlite3.")
)
@pytest.mark.filterwarnings("default")
def test_as_sqlite3(case: unittest.TestCase, served: PythonSystem) -> None:
    SQLITE3.served = served
    name = case.id().removeprefix("test.test_sqlite3.")
    for reason, starts in DIFFERENT.items():
        if name.startswith(tuple(starts.split())):
            pytest.skip(reason)
    result = unittest.TestResult()
    case.run(result)
    SQLITE3.clear()
    if result.skipped:
        pytest.skip(result.skipped[0][1])
    for _, trace in (*result.failures, *result.errors):
        pytest.fail(trace, pytrace=False)
