"""Ray's `uv run` hook is off exactly where the workers need no copy of the environment."""

import sys

import click
import pytest
from ray._private import ray_constants

from raylite.actors.cluster import nodes, system
from raylite.cli.main import RootCommandGroup

SETTING = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"


@pytest.fixture
def hook(monkeypatch):
    """Record whether the hook is on at each connection."""
    seen = []
    monkeypatch.delenv(SETTING, raising=False)
    for name, value in system.RAY_NODE_ENVIRONMENT_VARIABLES.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(ray_constants, SETTING, True)
    monkeypatch.setattr(nodes, "connect", lambda *_: seen.append(getattr(ray_constants, SETTING)))
    return seen


def test_hook_is_off_only_for_nodes_with_this_python(hook):
    system.connect_or_start_ray("local")
    system.connect_to_recorded_cluster(system.ClusterFile("auto", "", (), python_prefix=sys.prefix))
    system.connect_to_recorded_cluster(system.ClusterFile("auto", "", (), python_prefix="/another/venv"))
    system.connect_or_start_ray("auto")
    assert hook == [False, False, True, True]


def test_hook_is_off_for_commands(hook):
    group = RootCommandGroup(
        examples=[],
        commands=[click.Command("join", callback=lambda: system.connect_or_start_ray("auto"))],
    )
    group.main(["join"], standalone_mode=False)
    assert hook == [False]


def test_users_own_setting_is_kept(hook, monkeypatch):
    monkeypatch.setenv(SETTING, "1")
    system.connect_or_start_ray("local")
    assert hook == [True]
