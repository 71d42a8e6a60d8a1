"""Ray's private APIs are confined to one module, which `raylite.local` does not need."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.source import source_files

from raylite.actors.cluster import ray_private
from raylite.protocol.errors import UnsupportedVersion

ROOT = Path(__file__).parents[4]
PRIVATE = re.compile(
    r"ray\._[a-z]|ray import _|ray\.experimental|ray\.core\b|ray\.scripts|\._actor_id|\._get_local_state|\._uuid"
)
WITHOUT_PRIVATE_APIS = """
import raylite
from raylite.actors.cluster import ray_private

del ray_private._import_private_ray_module
with raylite.local():
    print(raylite.connect("shop", create=True).prepare("SELECT 7 AS n").first("n"))
"""


@pytest.mark.slow
def test_only_one_module_uses_private_apis():
    sources = source_files()
    assert [path.name for path in sources if PRIVATE.search(path.read_text())] == ["ray_private.py"]


@pytest.mark.slow
def test_local_system_uses_no_private_api():
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_PRIVATE_APIS], capture_output=True, text=True, timeout=100, check=False
    )
    assert (done.stdout, done.stderr) == ("7\n", "")


def test_moved_module_is_reported_as_an_unsupported_version():
    with pytest.raises(UnsupportedVersion, match=r"raylite needs Ray's module ray\._private\.moved"):
        ray_private._import_private_ray_module("ray._private.moved")
