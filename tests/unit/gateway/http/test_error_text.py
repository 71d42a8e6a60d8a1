"""A Worker that follows D1's advice retries exactly the failures that are temporary and applied nothing."""

import pytest

from raylite import errors
from raylite.gateway.http.error_text import error_details, query_error_text

D1_RETRIES_ON = (
    "Network connection lost",
    "storage caused object to be reset",
    "reset because its code was updated",
)


def is_retried(error):
    return any(text in query_error_text(error) for text in D1_RETRIES_ON)


@pytest.mark.parametrize(
    "error",
    [
        errors.Unreachable("primary:shop", "no response"),
        errors.NoQuorum("shop", 2, 3),
        errors.NotPrimary("shop", 2),
    ],
)
def test_temporary_failure_has_the_text_that_workers_retry(error):
    assert is_retried(error)
    assert str(error) in query_error_text(error)


@pytest.mark.parametrize(
    "error",
    [
        errors.OutcomeUnknown("shop", "the connection was lost"),
        errors.StorageFull("primary:shop", "No space left on device"),
        errors.ParameterError("two values are missing"),
    ],
)
def test_unknown_outcome_and_lasting_failure_are_not_retried(error):
    assert not is_retried(error)


@pytest.mark.parametrize("folder", ["/data/primaries/5f", "/my data/database/5f"])
def test_full_disk_names_the_database_file_once(folder):
    error = errors.StorageFull(f"the database file {folder}/database", "database or disk is full")
    for text in query_error_text(error), str(error_details(error).to_error()):
        assert text.lower().startswith("the database file: database or disk is full")
