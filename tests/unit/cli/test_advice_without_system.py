"""On a machine without a system, a command that cannot use RAYLITE_URL says so."""

import pytest
from click.testing import CliRunner

from raylite.cli.main import main

pytestmark = pytest.mark.slow

URL = "http://127.0.0.1:1"


@pytest.fixture
def error_of(tmp_path):
    def run(*arguments, url=URL):
        variables = {"RAYLITE_URL": url, "RAYLITE_DATA": str(tmp_path), "RAY_ADDRESS": None}
        done = CliRunner().invoke(main, arguments, env=variables, catch_exceptions=False)
        assert done.exit_code
        return " ".join(done.stderr.split())

    return run


@pytest.mark.parametrize("command", ["top", "logs", "prometheus"])
def test_error_mentions_the_variable_and_starts_no_second_system(error_of, command):
    message = error_of(command)
    assert f"works only on the local system. For the one at RAYLITE_URL ({URL})" in message
    assert "raylite up" not in message


def test_advice_to_start_remains_for_a_chosen_directory_and_without_the_variable(error_of, tmp_path):
    assert error_of("top", "--data", str(tmp_path)).endswith("Start it with `raylite up`.")
    assert error_of("top", url=None).endswith("Start it with `raylite up`.")


def test_malformed_variable_is_not_quoted(error_of):
    message = error_of("top", url="http://:secret@127.0.0.1:1")
    assert ("RAYLITE_URL" in message, "secret" in message) == (True, False)
