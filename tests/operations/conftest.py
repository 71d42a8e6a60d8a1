"""The scenarios share one cluster. A scenario that fails leaves it in an unknown state, so the next gets a new one."""

import os
import shutil
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from tests.operations.deployment import Deployment, say
from tests.operations.machines import STORAGE, Machine
from tests.operations.regions import Regions

_pauses = []


@contextmanager
def new_machines(logs, file_system="tmpfs", *, in_regions=False):
    if os.geteuid() != 0 or not shutil.which("nginx"):
        (pytest.fail if os.environ.get("CI") else pytest.skip)("needs root and nginx")
    say(f"the logs are in {logs}")
    with ExitStack() as cleanup:
        root = Path(tempfile.mkdtemp(prefix="op", dir="/tmp"))  # socket paths must be short
        cleanup.callback(shutil.rmtree, root)
        if in_regions:
            yield Regions(root, logs, cleanup)
            return
        lan = Machine("lan", root, logs, None, cleanup)
        yield {"lan": lan} | {
            name: Machine(name, root, logs, lan, cleanup, file_system=file_system)
            for name in (*STORAGE, "app")
        }


@pytest.fixture
def machines(tmp_path_factory):
    with new_machines(tmp_path_factory.mktemp("logs")) as found:
        yield found


@pytest.fixture(scope="module")
def shared():
    with ExitStack() as cleanup:
        yield [], cleanup


@pytest.fixture
def cluster(shared, request, tmp_path_factory):
    healthy, cleanup = shared
    if healthy:
        deployment = healthy.pop()
    else:
        cleanup.close()
        file_system = getattr(request.module, "FILE_SYSTEM", "tmpfs")
        deployment = Deployment(
            cleanup.enter_context(new_machines(tmp_path_factory.mktemp("logs"), file_system))
        )
        deployment.start()
    failures = request.session.testsfailed
    yield deployment
    record_pauses(deployment)
    if request.session.testsfailed == failures:
        healthy.append(deployment)


@pytest.fixture
def regional_cluster(tmp_path):
    """A deployment in three regions that has not started. Its databases hibernate soon."""
    with new_machines(tmp_path, in_regions=True) as found:
        deployment = Deployment(found, "--hibernate 20")
        yield deployment
        record_pauses(deployment)


def record_pauses(deployment):
    _pauses.extend(f"{one}, load {os.getloadavg()[0]:.0f}" for one in deployment.pauses)
    deployment.pauses.clear()


def pytest_terminal_summary(terminalreporter):
    if _pauses:
        terminalreporter.section("longest pauses")
        terminalreporter.line("\n".join(_pauses))
