"""Environments that have only `raylite-client`, and a gateway for them."""

import os
import subprocess
import sys
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.distribution.environments import Environment, build_client_wheel
from tests.support.free_ports import free_range


@pytest.fixture(scope="session")
def client_wheel(tmp_path_factory):
    return build_client_wheel(tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="session")
def client_environment(client_wheel, tmp_path_factory):
    """Return a function that gives the `Environment` with the client, its `extras` and further packages."""

    @cache
    def create(*packages, extras=""):
        wheel = f"{client_wheel}[{extras}]" if extras else client_wheel
        return Environment.create(tmp_path_factory.mktemp("environment"), wheel, *packages)

    return create


@pytest.fixture(scope="session")
def local_gateway(tmp_path_factory):
    """Run `raylite serve --local` from the full installation, and provide its `url` and `token`."""
    [port] = free_range(1)
    gateway = SimpleNamespace(url=f"http://127.0.0.1:{port}", token="token-for-tests")
    command = [Path(sys.executable).with_name("raylite"), "serve", "--local", "--port", str(port)]
    with subprocess.Popen(
        [*command, "--data", tmp_path_factory.mktemp("data")],
        env={**os.environ, "RAYLITE_TOKEN": gateway.token},
        stdout=subprocess.PIPE,
        text=True,
    ) as server:
        try:
            assert gateway.url in server.stdout.readline()
            yield gateway
        finally:
            server.terminate()
            try:
                server.wait(60)
            finally:
                server.kill()
