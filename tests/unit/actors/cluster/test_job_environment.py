"""Which parts of a job's `runtime_env` raylite's actors get."""

from __future__ import annotations

import pytest

from raylite.actors.cluster import job_environment
from raylite.actors.cluster.job_environment import (
    describe_inherited_env_fields,
    runtime_env_for_raylite_actors,
    runtime_env_overrides,
)

FILES = {"working_dir": "gcs://job.zip", "py_modules": ["gcs://module.zip"]}
CREDENTIALS = {"env_vars": {"AWS_SECRET_ACCESS_KEY": "secret"}}


def test_files_are_dropped_and_credentials_kept():
    assert runtime_env_for_raylite_actors(FILES | CREDENTIALS, lambda: False) == CREDENTIALS


def test_job_without_files_starts_no_worker_to_ask():
    assert runtime_env_for_raylite_actors(CREDENTIALS, pytest.fail) == CREDENTIALS


@pytest.mark.parametrize(
    ("more", "is_needed"),
    [
        ({}, True),
        ({"py_executable": "uv run"}, False),
        ({"worker_process_setup_hook": "job.setup"}, False),
        ({"pip": {"packages": ["-r ${RAY_RUNTIME_ENV_CREATE_WORKING_DIR}/requirements.txt"]}}, False),
    ],
)
def test_files_that_may_be_needed_are_kept(more, is_needed):
    assert runtime_env_for_raylite_actors(FILES | more, lambda: is_needed) == FILES | more


def test_file_that_a_variable_names_is_needed(tmp_path, monkeypatch):
    folder = tmp_path / "working_dir_files" / "job"
    folder.mkdir(parents=True)
    (folder / "key.json").touch()
    monkeypatch.chdir(folder)
    assert job_environment._this_process_uses_job_files(("1", "key.json"))
    assert not job_environment._this_process_uses_job_files(("1", "", str(tmp_path)))


def test_later_job_starts_actors_with_the_systems_environment():
    changed = runtime_env_overrides(CREDENTIALS, FILES)
    assert changed["env_vars"] == CREDENTIALS["env_vars"]
    assert changed["py_modules"] == [changed["working_dir"]] != [FILES["working_dir"]]
    assert runtime_env_overrides(CREDENTIALS, changed) == {}  # an actor passes its own environment on
    assert runtime_env_overrides(FILES, {}) == FILES


def test_warning_names_no_value():
    environment = CREDENTIALS | {"pip": {"packages": ["x"]}, "_ray_commit": "1", "config": {"a": 1}}
    assert describe_inherited_env_fields(environment) == ["env_vars (AWS_SECRET_ACCESS_KEY)", "pip"]
