"""Names a check in a scenario, so that a mutation test can require that very check to fail."""

from contextlib import contextmanager

import pytest


class CheckFailed(AssertionError):
    """A named checker has reported a violation."""

    def __init__(self, name, details):
        super().__init__(f"{name}: {details}")
        self.name = name


@contextmanager
def checker(name, symptom=(AssertionError, pytest.fail.Exception)):
    """Report a failed assertion in the block under this name, or else the exception `symptom`."""
    try:
        yield
    except symptom as error:
        raise CheckFailed(name, error) from error
