"""Runs commands in this process, against `raylite.local()`."""

from contextlib import contextmanager
from unittest.mock import patch

from click.testing import CliRunner

from raylite.cli.main import main
from raylite.cli.session import CliSession


@contextmanager
def _already_joined(data_dir):
    yield CliSession()


def cli(*arguments, status=0, stdin=None):
    with patch.object(CliSession, "connect_to_running_system", _already_joined):
        result = CliRunner().invoke(
            main, [str(word) for word in arguments], input=stdin, catch_exceptions=False
        )
    assert status in (None, result.exit_code), result.output
    return result


def refusal(*arguments):
    """Return the error message of a refused command, on one line."""
    return " ".join(cli(*arguments, status=3).stderr.split())
