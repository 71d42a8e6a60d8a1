"""An embedded node works with and without Ray's token authentication."""

import os
import subprocess
import sys

import pytest
from tests.support.computer import new_computer

TOKEN = "0123456789abcdef" * 4
PROGRAM = """
import subprocess, sys
import raylite
from raylite.actors.cluster import system
from raylite.runtime.platform.paths import data_directory

raylite.connect("shop", create=True)
print("token:", repr(system.read_cluster_file(data_directory(None)).token), flush=True)
subprocess.run([sys.executable, "-m", "raylite.cli.main", "list"], check=True)
"""


@pytest.mark.timeout(400)
@pytest.mark.parametrize(("mode", "token"), [("disabled", ""), ("token", TOKEN)], ids=["disabled", "token"])
def test_other_processes_join_an_embedded_node_that_has_a_token_file(tmp_path, mode, token):
    (tmp_path / ".ray").mkdir()
    (tmp_path / ".ray/auth_token").write_text(TOKEN)
    (tmp_path / "ray_bootstrap_config.yaml").write_text("{}")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY")} | {
        "HOME": str(tmp_path),
        "RAY_AUTH_MODE": mode,
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "disabled",
    }
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        env=environment,
        capture_output=True,
        text=True,
        timeout=380,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert f"token: {token!r}" in done.stdout
    assert "shop" in done.stdout
    assert "RuntimeWarning" not in done.stderr  # `shutdown` warns if the final upload fails


@pytest.mark.timeout(400)
def test_embedded_node_requires_a_private_token_by_default():
    with new_computer() as computer:
        computer.environment.pop("RAY_AUTH_MODE", None)
        printed = computer.python(PROGRAM).stdout
        stored = computer.home / ".ray/auth_token"
        assert f"token: {stored.read_text().strip()!r}" in printed
        assert stored.stat().st_mode & 0o777 == 0o600
