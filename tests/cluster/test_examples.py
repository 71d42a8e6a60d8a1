"""The examples of `--help` and of the manual run through the real command, and print what their page shows.
So does `examples/agents.py`.

tests/support/example_setups.py has what each example needs, and lists those that cannot run.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import urllib.request
from datetime import UTC, datetime
from pathlib import Path

import pytest
from tests.support.doc_examples import ROOT, Example, examples, program, reader_environment, run
from tests.support.example_reader import reader
from tests.support.example_setups import (
    DATABASES,
    HIDE_RETRIES,
    SOURCES,
    TWO_NODES,
    runnable,
    steps,
    system_of,
)
from tests.support.s3_server import Server
from tests.support.source import FOLDERS

import raylite
from raylite.actors.cluster import ray_node
from raylite.cli.lifecycle.cluster import find_free_ports

pytestmark = pytest.mark.timeout(600)

IN_CI = "docs/tutorial.md", "docs/guides/read-replication.md", "docs/operations/backups.md"
CLONE = (*FOLDERS, "src", "tests", "pyproject.toml", "setup.py", "README.md", "LICENSE")


@pytest.fixture
def environment(tmp_path):
    return reader_environment(tmp_path)


@pytest.fixture(scope="module")
def s3():
    with Server() as server:
        yield server.endpoint


def without_rays_lines(printed):
    """Ray forwards the logs of its workers to a driver."""
    return [line for line in printed.splitlines() if not line.startswith(("(", "\x1b"))]


def run_source(source, folder, variables, port=None):
    """Run the examples of a source in a new folder, with empty buckets."""
    free_port, spare_port = find_free_ports(2)
    code, output = program(steps(source, port or free_port, spare_port))
    for bucket in set(re.findall(r"s3://([\w-]+)", code)):
        request = urllib.request.Request(f"{variables['AWS_ENDPOINT_URL']}/{bucket}", method="PUT")
        urllib.request.urlopen(request, timeout=20).close()
    variables = variables | {"PORT": str(port or free_port), "SPARE_PORT": str(spare_port)}
    (folder / "work").mkdir()
    try:
        # A file, because the programs that an example leaves running would keep a pipe open.
        with (folder / "printed").open("w") as file:
            options = {"cwd": folder / "work", "env": variables, "stdout": file, "timeout": 550}
            status = subprocess.call([sys.executable, "-c", code], **options)
        assert status == 0, "The captured stderr shows which example failed."
    finally:
        reset = urllib.request.Request(f"{variables['AWS_ENDPOINT_URL']}/moto-api/reset", method="POST")
        urllib.request.urlopen(reset, timeout=20).close()
    if output:
        assert without_rays_lines((folder / "printed").read_text()) == output.splitlines()
    return port or free_port


def sources(system):
    assert set(IN_CI) <= SOURCES.keys()
    found = [
        pytest.param(one, marks=[pytest.mark.ci] if one in IN_CI else [])
        for one in SOURCES
        if runnable(one) and system_of(one) == system
    ]
    return pytest.mark.parametrize("source", found, ids=lambda source: re.sub("[ /]", "-", source))


class TestOnOneSystem:
    """The class ends the system, so that the other tests can start theirs."""

    @pytest.fixture(scope="class")
    @staticmethod
    def running(tmp_path_factory, s3):
        with reader(tmp_path_factory.mktemp("examples"), s3) as variables:
            (port,) = find_free_ports(1)
            options = {"env": variables, "timeout": 300}
            run(["raylite", "up", "--no-dashboard", "--placement", "shared", "--http", str(port)], **options)
            made = run(["raylite", "token", "create", "tests", "--scope", "admin", "--json"], **options)
            yield variables, port, json.loads(made)["token"]

    @sources("one node")
    def test_examples(self, source, running, tmp_path):
        variables, port, token = running
        url, text = f"http://127.0.0.1:{port}/db/", "\n".join(one.code for one in runnable(source))
        for name in raylite.list_databases(f"{url}*", token=token):
            with raylite.connect(url + name, token=token) as database:
                database.set_limits(protected=False)
            raylite.delete_database(url + name, token=token)
        if not source.startswith("docs/guides/"):
            for name, sql in DATABASES.items():
                with raylite.connect(url + name, token=token, create=True) as database:
                    database.exec(sql)
            variables = variables | {"RAYLITE_TOKEN": token, "EARLIER": datetime.now(UTC).isoformat()}
        options = {"env": variables, "timeout": 100}
        try:
            used = run_source(source, tmp_path, variables, None if "raylite serve" in text else port)
            if used != port:
                run(["raylite", "serve", "--stop", "--port", str(used)], **options)
        finally:
            for name in re.findall(r"token create (\w+)", text):
                subprocess.run(["raylite", "token", "revoke", name], check=False, **options)


class TestOnTwoNodes:
    @pytest.fixture(scope="class")
    @staticmethod
    def variables(tmp_path_factory, s3):
        folder = tmp_path_factory.mktemp("nodes")
        start = f"import json, os\nrun_shell({TWO_NODES!r})\nprint(json.dumps(dict(os.environ)))\n"
        code, _ = program([Example("python", start)])
        with reader(folder, s3) as variables:
            yield json.loads(run([sys.executable, "-c", code], cwd=folder, env=variables, timeout=300))

    @sources("two nodes")
    def test_examples(self, source, variables, tmp_path):
        run_source(source, tmp_path, variables)


@sources("own")
def test_examples_that_start_a_system(source, tmp_path, s3):
    with reader(tmp_path, s3) as variables:
        run_source(source, tmp_path, variables)


@pytest.mark.ci
def test_readme_program(tmp_path, s3):
    (example,) = [one for one in examples("README.md") if one.language == "python"]
    (tmp_path / "hello.py").write_text(example.code)
    with reader(tmp_path, s3) as variables:
        printed = run([sys.executable, "hello.py"], cwd=tmp_path, env=variables, timeout=300)
    assert without_rays_lines(printed) == example.output.splitlines()


@pytest.mark.ci
def test_ray_guide_on_the_programs_own_ray(tmp_path, s3):
    """The guide's output names the replicas that answered."""
    agents, retry, *_ = examples("docs/guides/ray.md")
    code, output = program([agents, Example("python", HIDE_RETRIES), retry])
    far = "assert raylite.connect('team', region='apac').execute('SELECT 1')"
    code += f"{far}.meta.timings.round_trip_ms >= 200\n"
    with reader(tmp_path, s3) as variables:
        variables.update(ray_node.env_vars_for_node_ip(ray_node.LOOPBACK_IP))
        printed = run([sys.executable, "-c", code], cwd=tmp_path, env=variables, timeout=300)
    assert without_rays_lines(printed) == output.splitlines()


def test_readme_commands(tmp_path, environment):
    """pip takes the dependencies from this environment, and `pytest` selects one file instead of the whole suite."""
    clone, venv = tmp_path / "clone", tmp_path / "venv"
    clone.mkdir()
    ignored = shutil.ignore_patterns("__pycache__", "*.egg-info", "node_modules")
    for name in CLONE:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, clone / name, symlinks=True, ignore=ignored)
        else:
            shutil.copy(ROOT / name, clone)
    run([sys.executable, "-m", "venv", venv], timeout=100)
    run([venv / "bin/pip", "uninstall", "--yes", "setuptools"], timeout=100)  # too old in Python 3.11
    (packages,) = venv.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    (venv / "bin/pytest").write_text('#!/bin/sh\nexec python -m pytest "$@"\n')
    (venv / "bin/pytest").chmod(0o755)
    environment |= {
        "PATH": os.pathsep.join([str(venv / "bin"), environment["PATH"]]),
        "PIP_NO_INDEX": "1",
        "PIP_NO_BUILD_ISOLATION": "0",  # pip reads this as --no-build-isolation
        "PYTEST_ADDOPTS": "--numprocesses=0 tests/unit/protocol/test_names.py",
    }
    options = {"cwd": clone, "env": environment, "timeout": 200}
    commands, table = [one.code for one in examples("README.md") if one.language != "python"]
    # One line at a time, because `bash -e` would ignore a failure on the left of &&.
    printed = "".join(run(["bash", "-o", "pipefail", "-c", one], **options) for one in commands.splitlines())
    assert re.sub(r"[1-9]\d* +", "N", table) in re.sub(r"[1-9]\d* +", "N", printed)
    installed = run(["python", "-c", "import raylite; print(raylite.__file__)"], env=environment, timeout=100)
    assert Path(installed.strip()).is_relative_to(clone)


def test_agents_answer_each_other(tmp_path, environment):
    environment["RAYLITE_DATA"] = str(tmp_path / "data")
    command = [sys.executable, ROOT / "examples/agents.py"]
    printed = run(command, cwd=tmp_path, env=environment, timeout=300)
    assert without_rays_lines(printed) == [
        "baker: When should I prune my apple trees?",
        "  gardener: Prune apple trees late in winter.",
        "gardener: What happens to the sails in a storm?",
        "  sailor: Reef the sails before the storm arrives.",
        "sailor: How long until sourdough bread rises?",
        "  baker: Sourdough bread rises overnight in a cool kitchen.",
        "The baker now remembers: Prune apple trees late in winter.",
    ]
