"""The supported releases of Ray, and the first message on any other."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from raylite.actors.cluster.ray_version import SUPPORTED_RAY_RELEASES

PROJECT = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())["project"]


def test_package_permits_exactly_the_supported_releases():
    (ray,) = [one for one in map(Requirement, PROJECT["dependencies"]) if one.name == "ray"]
    assert tuple(ray.specifier.filter(f"2.{minor}" for minor in range(200))) == SUPPORTED_RAY_RELEASES


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "use"),
    [("2.57.1", "raylite.connect('shop')"), ("2.62.0", "from raylite.cli.main import main; main(['up'])")],
)
def test_first_message_names_the_supported_releases(tmp_path, monkeypatch, version, use):
    monkeypatch.setenv("RAYLITE_DATA", str(tmp_path / "data"))
    program = f"import ray, raylite; ray.__version__, ray.init = {version!r}, None; {use}"
    done = subprocess.run(
        [sys.executable, "-P", "-c", program], capture_output=True, text=True, timeout=100, check=False
    )
    message = " ".join(done.stderr.split())
    assert f"has Ray {version}, but raylite" in message
    assert "runs on Ray 2.58 to 2.61" in message
    assert done.returncode
    assert not [*tmp_path.iterdir()]
