"""`raylite up` and the embedded node stay on loopback, survive a new IP address, and upload before they stop.

Each scenario of `laptop.py` runs in a network namespace with no way out. Ray's requests stay disarmed there too, by
`~/ray_bootstrap_config.yaml` and two variables, so a regression sends nothing. It shows up as a read of that file,
which is the first step of the dashboard task that makes the requests.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

UNSHARE = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]

# Every Python process of the cluster loads this as sitecustomize.
AUDIT = """
import os, sys

def note(line):
    with open(os.environ["AUDIT_LOG"], "a") as log:
        log.write(line + "\\n")

def audit(event, args):
    host = None
    if event == "open" and str(args[0]).endswith("ray_bootstrap_config.yaml"):
        note("read ray_bootstrap_config.yaml")
    elif event in ("socket.connect", "socket.sendto") and isinstance(args[1], tuple):
        host = args[1][0]
    elif event in ("socket.getaddrinfo", "socket.gethostbyname"):
        host = args[0]
    if host and host not in ("127.0.0.1", "127.0.0.01", "::1", "localhost"):
        note(f"{event} {host} by {sys.orig_argv[:3]}")
        raise OSError("blocked by the test")

sys.addaudithook(audit)
if any(part.endswith("dashboard/dashboard.py") for part in sys.orig_argv):
    note("dashboard audited")
"""


@pytest.fixture(scope="module", autouse=True)
def namespaces():
    probe = [*UNSHARE, "ip", "link", "add", "wifi", "type", "veth", "peer", "name", "unplugged"]
    if not shutil.which("unshare") or subprocess.run(probe, capture_output=True, check=False).returncode:
        reason = "this test needs unshare, ip and the right to create network namespaces"
        (pytest.fail if os.environ.get("CI") else pytest.skip)(reason)


@pytest.mark.timeout(320)
@pytest.mark.parametrize("scenario", ["up", pytest.param("embedded", marks=pytest.mark.ci)])
def test_local_system_stays_local(tmp_path, scenario):
    home, log = tmp_path / "home", tmp_path / "audit.log"
    home.mkdir()
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    (tmp_path / "sitecustomize.py").write_text(AUDIT)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY")} | {
        "HOME": str(home),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "disabled",
        "RAYLITE_DATA": str(tmp_path / "data"),
        "AUDIT_LOG": str(log),
        "PYTHONPATH": os.pathsep.join([str(tmp_path), str(Path(__file__).parents[2])]),
    }
    if (
        scenario == "up"
    ):  # from inside the namespace, this machine's default cluster would seem to have stopped
        environment["RAY_TMPDIR"] = str(tmp_path)
    # The shell stays as process 1 and reaps orphans.
    command = [
        *UNSHARE,
        "sh",
        "-c",
        '"$@"; exit $?',
        "sh",
        sys.executable,
        "-m",
        "tests.cluster.laptop",
        scenario,
    ]
    done = subprocess.run(
        command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stderr[-4000:]
    assert set(log.read_text().splitlines()) == {"dashboard audited"}
    files = {str(one.relative_to(home)) for one in home.rglob("*") if one.is_file()}
    assert files - {".ray/auth_token"} == {"ray_bootstrap_config.yaml"}  # every ray.init() keeps that token
