"""The ways to install `raylite-client`."""

import shutil
import sys
import zipfile

import pytest
from tests.distribution.environments import Environment, run, uv
from tests.support.source import FOLDERS, ROOT, source_files

pytestmark = pytest.mark.timeout(900)


def check_is_small_and_works(client, gateway):
    size = int(run("du", "-sk", client.folder).stdout.split()[0]) * 1024
    print(f"{size / 1e6:.1f} MB")
    assert size < 100e6
    arguments = ("execute", "SELECT 6 * 7", "--url", f"{gateway.url}/db/installed")
    assert "42" in client.run("raylite", *arguments, env={"RAYLITE_TOKEN": gateway.token}).stdout


@pytest.mark.ci
def test_wheel(client_wheel, local_gateway, tmp_path):
    check_is_small_and_works(Environment.create(tmp_path, "--compile-bytecode", client_wheel), local_gateway)


def test_git_url_with_pip_and_without_symbolic_links(local_gateway, tmp_path):
    """Git has that setting on Windows."""
    repository = tmp_path / "repository"
    for name in (*FOLDERS, "src", "packages"):
        shutil.copytree(
            ROOT / name, repository / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__")
        )
    for name in ("README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, repository)
    for command in ("init", "add .", "-c user.name=test -c user.email=test@localhost commit -m source"):
        run("git", *command.split(), cwd=repository)
    client = Environment.create(tmp_path / "environment", "pip")
    no_links = {"GIT_CONFIG_COUNT": "1", "GIT_CONFIG_KEY_0": "core.symlinks", "GIT_CONFIG_VALUE_0": "false"}
    url = f"git+file://localhost{repository}#subdirectory=packages/client"
    client.run("pip", "install", f"raylite-client @ {url}", env=no_links)
    check_is_small_and_works(client, local_gateway)


def test_source_distribution_gives_a_wheel_with_all_of_raylite(tmp_path):
    """The server's files are included, so that an installation over `raylite` never mixes two versions."""
    uv(
        "build",
        "--no-build-isolation",
        "--python",
        sys.executable,
        "--out-dir",
        tmp_path,
        ROOT / "packages/client",
    )
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        for path in (*source_files(), *ROOT.glob("files/data/*.*")):
            assert wheel.read(f"raylite/{path.relative_to(ROOT)}") == path.read_bytes()
