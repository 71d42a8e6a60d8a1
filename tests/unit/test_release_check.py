"""`just release-check`, in a project whose recipes are fakes."""

import os
import runpy
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

ROOT = Path(__file__).parents[2]
COMPAT_SUITES = "good", "flaky", "empty", "hang", "ui"
JUSTFILE = """
compat name:
    @just {{name}}
good:
    @echo good >> .cache/ran; echo '=== 3 passed, 1 skipped in 0.10s ==='
flaky:
    @echo flaky >> .cache/ran; test -e .cache/fixed
empty:
    @echo '=== 1 skipped in 0.10s ==='
hang:
    @setsid --fork sh -c 'echo $$ > .cache/new; mv .cache/new .cache/pid; exec sleep 600'
    @test -e .cache/fixed || sleep 600
ui:
    @echo ui >> .cache/ran
simulate-system *args:
    @echo {{args}} >> .cache/ran; echo '200 seeds in 3 s: writes 9 acknowledged'; test -e .cache/fixed
python version:
    @echo {{version}} >> .cache/ran
test *args:
    @echo {{file_name(args)}} >> .cache/ran
"""

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("just"), reason="needs Linux and just"
)


class Project:
    def __init__(self, path):
        self.path, self.cache = path, path / ".cache"
        for folder in ("tests/cluster", "tests/operations", "tests/compat/only_data", ".cache/bin"):
            (path / folder).mkdir(parents=True)
        (path / "tests/operations/test_one.py").touch()
        for name in COMPAT_SUITES:
            (path / "tests/compat" / name).mkdir()
            (path / "tests/compat" / name / ("__main__.py" if name == "good" else "test_one.py")).touch()
        for name in ("one", "two", "sessions"):
            (path / f"tests/cluster/test_{name}.py").touch()
        for program in ("just", "git", "sh", "setsid", "sleep", "mv"):
            (self.cache / "bin" / program).symlink_to(shutil.which(program))
        (path / "justfile").write_text(JUSTFILE)
        (path / "pyproject.toml").write_text('[project]\nrequires-python = ">=3.12,<3.14"\n')
        (path / ".gitignore").write_text(".cache/\n.release-check/\n")
        self.git("init", "-q")
        self.git("add", ".")
        self.commit()

    def git(self, *arguments):
        command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *arguments]
        return subprocess.check_output(command, cwd=self.path, text=True).strip()

    def commit(self):
        self.git("commit", "-q", "--allow-empty", "--no-gpg-sign", "-m", "Change")
        return self.git("rev-parse", "--short=8", "HEAD")

    def start(self, *arguments):
        (self.cache / "ran").write_text("")
        return subprocess.Popen(
            [sys.executable, "-m", "tools.release_check", *arguments],
            cwd=self.path,
            env=os.environ | {"PYTHONPATH": str(ROOT), "PATH": str(self.cache / "bin")},
            stdout=subprocess.PIPE,
            text=True,
        )

    def finish(self, process):
        """Return the exit status and the recipes that ran, and keep the table's rows."""
        lines = process.communicate(timeout=100)[0].splitlines()
        header, _, *rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines] or [[], []]
        self.rows = {row[0]: dict(zip(header, row, strict=True)) for row in rows}
        return process.returncode, (self.cache / "ran").read_text().split()

    def check(self, *arguments):
        return self.finish(self.start(*arguments))

    def detached_process(self):
        deadline = time.monotonic() + 60
        while not (self.cache / "pid").exists():
            assert time.monotonic() < deadline
            time.sleep(0.02)
        return int((self.cache / "pid").read_text())


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


@pytest.mark.slow
def test_every_python_compat_folder_and_cluster_file_is_a_suite(project):
    assert project.check("--table") == (1, [])
    assert project.rows.keys() == {
        *(f"compat/{name}" for name in COMPAT_SUITES),
        *(
            "ci",
            "release",
            "seeds/protocol",
            "seeds/system",
            "seeds/backups",
            "seeds/chores",
            "seeds/history",
            "seeds/liveness",
            "seeds/regions",
            "distribution",
        ),
        *("python/3.12", "python/3.13"),
        *("portable", "recovery", "wan", "operations/one", "chaos", "cluster/one", "cluster/two"),
    }
    assert project.check("cluster/two") == (0, ["test_two.py"])
    assert project.check("cluster") == (0, ["test_one.py"])
    assert project.check("operations") == (1, [])
    assert "nginx" in project.rows["operations/one"]["Result"]
    assert project.check("compat/good", "typo") == (2, [])


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_python_selects_every_supported_version(project):
    assert project.check("python") == (0, ["3.12", "3.13"])


@pytest.mark.slow
def test_rerun_repeats_only_what_has_not_passed(project):
    assert project.check("compat/flaky", "compat/good") == (1, ["flaky", "good"])
    assert project.rows["compat/flaky"]["Result"] == "failed"
    (project.cache / "fixed").touch()
    assert project.check("compat/flaky", "compat/good") == (0, ["flaky"])
    good = project.rows["compat/good"]
    assert (good["Result"], good["Counts"]) == ("passed", "3 passed, 1 skipped")
    assert "3 passed" in (project.path / good["Log"]).read_text()


@pytest.mark.slow
def test_each_commit_draws_and_prints_its_own_seeds(project, capfd):
    status, drawn = project.check("seeds/system")
    assert status == 1
    assert "--seeds=200" in drawn
    assert " ".join(drawn) in capfd.readouterr().err
    (project.cache / "fixed").touch()
    assert project.check("seeds/system") == (0, drawn)
    assert project.rows["seeds/system"]["Counts"] == "200 seeds"
    project.commit()
    assert project.check("seeds/system")[1][0] != drawn[0]


@pytest.mark.slow
def test_logs_of_failed_runs_are_kept(project):
    commit = project.commit()
    project.check("compat/flaky")
    project.check("compat/flaky")
    (project.cache / "fixed").touch()
    for _ in range(2):
        assert project.check("compat/flaky") == (0, ["flaky"])
        project.commit()
    kept = sorted(project.path.glob(".release-check/failed/compat-flaky/*"))
    assert [log.name for log in kept] == [f"001-{commit}.log", f"002-{commit}.log"]
    assert all("failed" in log.read_text() for log in kept)


@pytest.mark.slow
def test_pass_of_other_code_counts_only_if_kept(project):
    first = project.commit()
    project.check("compat/good")
    second = project.commit()
    assert project.check("compat/good", "--table") == (1, [])
    assert project.check("compat/good", "--keep") == (0, [])
    assert project.rows["compat/good"]["Commit"] == first
    assert project.check("compat/good") == (0, ["good"])
    (project.path / "uncommitted").touch()
    for _ in range(2):
        assert project.check("compat/good") == (0, ["good"])
        assert project.rows["compat/good"]["Commit"] == f"{second}+"


@pytest.mark.slow
def test_suite_that_cannot_test_anything_does_not_pass(project):
    for name, outcome in (("compat/ui", "needs chromium"), ("compat/empty", "all skipped")):
        assert project.check(name) == (1, [])
        assert project.rows[name]["Result"] == outcome


@pytest.mark.slow
def test_suite_that_misses_its_deadline_is_stopped(project):
    assert project.check("compat/hang", "--minutes=0.01") == (1, [])
    assert project.rows["compat/hang"]["Result"] == "timed out"


@pytest.mark.slow
def test_interrupted_suite_leaves_no_process_and_runs_again(project):
    process = project.start("compat/hang", "compat/good")
    pid = project.detached_process()
    process.send_signal(signal.SIGTERM)
    assert project.finish(process) == (1, [])
    assert not psutil.pid_exists(pid)
    assert [row["Result"] for row in project.rows.values()] == ["interrupted", "not run"]
    (project.cache / "fixed").touch()
    assert project.check("compat/hang", "compat/good") == (0, ["good"])


@pytest.mark.parametrize(
    ("output", "counts"),
    [
        (
            "== 1 failed, 2 passed, 4 deselected in 61.00s (0:01:01) ==\n5 passed, 1 warning in 1.0s",
            {"failed": 1, "passed": 7},
        ),
        (
            "Ran 10 tests in 1s\n\nOK (skipped=2, expected failures=1)\nRan 5 tests in 1s\n\nFAILED (errors=1)",
            {"passed": 11, "skipped": 2, "expected failures": 1, "errors": 1},
        ),
        ("seed 1: 60 s\n1 campaigns, 0 violations", {"campaigns": 1, "violations": 0}),
    ],
)
def test_counts_add_up_all_summaries(output, counts):
    counts_in = runpy.run_path(ROOT / "tools/release_check/results.py")["counts_in"]
    assert dict(counts_in(output)) == counts
