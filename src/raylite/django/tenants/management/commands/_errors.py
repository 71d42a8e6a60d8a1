"""Prints raylite's errors as `manage.py` prints its own."""

from collections.abc import Generator
from contextlib import contextmanager

from django.core.management import CommandError

from raylite.protocol.errors import Error


@contextmanager
def as_command_error() -> Generator[None]:
    """Turn a raylite error into a message without a traceback."""
    try:
        yield
    except Error as error:
        raise CommandError(str(error)) from error
