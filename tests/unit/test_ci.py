"""`.ci/run` and its search for a Python, with fakes of the programs that they run."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

ROOT = Path(__file__).parents[2]
GIT = """#!/bin/sh
setsid --fork sh -c 'sleep 600 & echo $! > "$DAEMON"; wait' >/dev/null 2>&1
cat "$DAEMON" >&2
"""
PYTHON = """#!/bin/sh
case $1 in
-c) echo {release} ;;
--version) echo Python {release} ;;
-m) mkdir "$3/bin"; echo "export RELEASE={release}" > "$3/bin/activate" ;;
esac
"""
MICROMAMBA = """#!/bin/sh
echo "$HOME $*" > "$0.ran"
while [ "$1" != --prefix ]; do shift; done
mkdir -p "$2/bin" && cp "$0.python" "$2/bin/python3.14"
"""
RECORD = """#!/bin/sh
echo "$RELEASE $RAYLITE_FAIL_ON_WARNINGS $(cat ~/ray_bootstrap_config.yaml) ${0##*/} $*" >> "${0%/*}/ran"
test "${0##*/}" != "$FAILING"
"""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="CI runs on Linux")


@pytest.mark.parametrize("ending", ["exit 3", "exec sleep 600"], ids=["fails", "is stopped"])
def test_no_process_and_no_file_remains(ending, tmp_path):
    git, temporary = tmp_path / "git", tmp_path / "tmp"
    git.write_text(GIT + ending)
    git.chmod(0o755)
    temporary.mkdir()
    os.mkfifo(tmp_path / "daemon")
    variables = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "HOME": tmp_path,
        "TMPDIR": temporary,
        "DAEMON": tmp_path / "daemon",
    }
    with subprocess.Popen(["bash", ROOT / ".ci/run"], env=variables, stderr=subprocess.PIPE) as ci:
        daemon = int(ci.stderr.readline())
        if "sleep" in ending:
            assert psutil.pid_exists(daemon)
            ci.terminate()
        assert ci.wait(60) != 0
    assert not psutil.pid_exists(daemon)
    assert not [*temporary.iterdir()]


def write_program(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


@pytest.fixture
def programs(tmp_path):
    """The only folder on the path. It has no Python of the newest version, and no micromamba."""
    folder = tmp_path / "bin"
    folder.mkdir()
    for name in (
        "bash",
        "cat",
        "cp",
        "dirname",
        "grep",
        "mkdir",
        "mktemp",
        "rm",
        "tar",
        "tee",
        "timeout",
        "touch",
    ):
        (folder / name).symlink_to(shutil.which(name))
    write_program(folder / "python3", f'#!/bin/sh\nexec "{sys.executable}" "$@"')
    write_program(folder / "git", "#!/bin/sh\nprintf 'README.md\\0'")
    for name in ("pip", "raylite", "pytest", "django-admin"):
        write_program(folder / name, RECORD)
    return folder


def run_with_version(version, programs, **variables):
    """Return the exit status, the errors, and the commands that ran in the user's environment."""
    home, ran = programs.parent, programs / "ran"
    ran.write_text("")
    done = subprocess.run(
        [programs / "bash", ROOT / ".ci/run", version],
        env={"PATH": f"{programs}:{home / 'later'}", "HOME": home, "TMPDIR": home, **variables},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    return done.returncode, done.stderr, [line.split() for line in ran.read_text().splitlines()]


def test_version_runs_the_readme_with_the_first_current_python(programs):
    write_program(programs / "python3.14", PYTHON.format(release="3.14.0"))
    write_program(programs.parent / "later/python3.14", PYTHON.format(release="3.14.99"))
    status, errors, ran = run_with_version("3.14", programs)
    assert status == 0, errors
    assert {tuple(line[:3]) for line in ran} == {("3.14.99", "own", "{}")}
    assert [line[3] for line in ran[:4]] == ["pip", "raylite", "pip", "pytest"]


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["raylite", "pytest"])
def test_version_fails_with_the_demo_or_the_tests(failing, programs):
    write_program(programs / "python3.14", PYTHON.format(release="3.14.99"))
    status, _, ran = run_with_version("3.14", programs, FAILING=failing)
    assert (status, ran[-1][3]) == (1, failing)


@pytest.mark.slow
def test_missing_python_comes_from_conda_forge_with_the_users_settings(programs):
    write_program(programs / "python3.14", "#!/bin/sh\nexit 127")  # as a shim of pyenv does
    write_program(programs / "micromamba", MICROMAMBA)
    write_program(programs / "micromamba.python", PYTHON.format(release="3.14.77"))
    status, errors, ran = run_with_version("3.14", programs)
    assert (status, ran[0][0]) == (0, "3.14.77"), errors
    home, arguments = (programs / "micromamba.ran").read_text().split(maxsplit=1)
    assert home == str(programs.parent)
    assert "--override-channels --channel conda-forge python=3.14 " in arguments


@pytest.mark.slow
def test_python_that_cannot_be_had_is_explained(programs):
    for version, advice in (("3.14", "or install micromamba"), ("3.10", "invalid choice")):
        status, errors, ran = run_with_version(version, programs)
        assert status != 0
        assert advice in errors
        assert not ran
    write_program(programs / "micromamba", "#!/bin/sh\nexit 1")
    assert "micromamba could not install it" in run_with_version("3.14", programs)[1]
