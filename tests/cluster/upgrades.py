"""Fixtures and commands that start a system with one release, to upgrade it with another."""

import json
import subprocess
import sys
from importlib import metadata

import pytest
from tests.releases import add
from tests.support.http_server import unassigned_port

import raylite

CURRENT = [sys.executable, "-P", "-m", "raylite.cli.main"]


def start(program, *arguments):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen([*program, *arguments], text=True, **pipes)


def finish(process, status=0):
    output, errors = process.communicate("\n", timeout=180)
    print(errors)
    assert process.returncode == status, output + errors
    return errors if status else json.loads(output)


def run(program, *arguments, status=0):
    return finish(start(program, *arguments, "--json"), status)


@pytest.fixture
def old(request, tmp_path):
    """The command that starts the system."""
    if getattr(request, "param", "this source") == "this source":
        return CURRENT
    # An upgrade keeps Ray's processes, so both releases need the same Ray.
    if not metadata.version("ray").startswith("2.61."):
        pytest.skip("the last release runs only on Ray 2.61")
    python = add.install(add.last_release(), tmp_path / "old") / "bin/python"
    same_ray = ["uv", "pip", "install", "--quiet", "--compile-bytecode", f"ray=={metadata.version('ray')}"]
    subprocess.run([*same_ray, f"--python={python}"], check=True, timeout=300)
    return [str(python), *CURRENT[1:]]


@pytest.fixture
def url(old, tmp_path, monkeypatch):
    monkeypatch.setenv("RAYLITE_DATA", str(tmp_path / "data"))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    options = "--no-dashboard", "--regions", "enam", "--set", "transaction_idle_seconds=120"
    try:
        url = run(old, "up", *options, "--set", "transaction_seconds=120", "--http", str(unassigned_port()))[
            "http"
        ]
        monkeypatch.setenv("RAYLITE_TOKEN", run(old, "token", "create", "app", "--scope", "admin")["token"])
        yield url
    finally:
        run(CURRENT, "down")


@pytest.fixture
def connect(url):
    def create(name, placement):
        db = raylite.connect(f"{url}/db/{name}", create=True, placement=placement)
        db.exec("CREATE TABLE t (n)")
        return db

    return create
