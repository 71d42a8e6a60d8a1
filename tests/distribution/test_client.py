"""`raylite-client` works against a real gateway, also without the parts of Python that Windows lacks."""

import json
import shutil
import tomllib
from pathlib import Path

import pytest
from tests.distribution.windows import MISSING_MODULES, missing_names, unavailable_on_windows
from tests.support.source import ROOT, source_files

PROGRAMS = Path(__file__).with_name("programs")
EXTRAS = tomllib.loads((ROOT / "packages/client/pyproject.toml").read_text())["project"][
    "optional-dependencies"
]
pytestmark = pytest.mark.timeout(900)


def like_windows(folder):
    shutil.copy(PROGRAMS / "like_windows.py", folder / "sitecustomize.py")
    return {"PYTHONPATH": str(folder), "WINDOWS_LACKS": json.dumps([[*MISSING_MODULES], missing_names()])}


@pytest.mark.parametrize("platform", ["native", "windows"])
@pytest.mark.parametrize("program", [pytest.param("bare", marks=pytest.mark.ci), "extras"])
def test_program(client_environment, local_gateway, tmp_path, program, platform):
    client = client_environment("pytest", extras=",".join(EXTRAS) if program == "extras" else "")
    variables = {"GATEWAY": local_gateway.url, "RAYLITE_TOKEN": local_gateway.token}
    variables |= like_windows(tmp_path) if platform == "windows" else {}
    copy = shutil.copy(PROGRAMS / f"{program}.py", tmp_path)
    client.run("pytest", "-xq", "--tb=short", "--basetemp=temporary", copy, env=variables, cwd=tmp_path)


@pytest.mark.parametrize(
    "source",
    [
        "import fcntl",
        "import os; os.register_at_fork",
        "import signal; signal.SIGKILL",
        "import time; time.CLOCK_BOOTTIME",
    ],
)
def test_the_search_and_the_emulation_reject(client_environment, tmp_path, source):
    assert unavailable_on_windows(source)
    assert not unavailable_on_windows(f"if sys.platform != 'win32': {source}")
    program = f"__name__ = 'raylite.example'; {source}"
    done = client_environment("pytest", extras="").run(
        "python", "-c", program, env=like_windows(tmp_path), check=False
    )
    assert "Windows has no" in done.stderr


def test_only_the_servers_code_uses_what_windows_lacks():
    """The search covers branches that the programs do not reach. They cover the client's use of the excepted files."""
    excepted = (
        *("actors/", "gateway/", "cli/lifecycle/", "cli/status/keyboard.py", "client/function_process/"),
        *(
            "runtime/platform/child.py",
            "runtime/platform/kernel/",
            "runtime/platform/machine.py",
            "runtime/stream/server.py",
        ),
    )
    paths = [
        name for path in source_files() if not (name := str(path.relative_to(ROOT))).startswith(excepted)
    ]
    assert len(paths) > 200
    assert {
        path: found for path in paths if (found := unavailable_on_windows((ROOT / path).read_text()))
    } == {}
