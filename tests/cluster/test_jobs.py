"""raylite is started by a Ray job that has a `runtime_env`."""

from __future__ import annotations

import json
import shutil

import pytest
from tests.support.ray_processes import ROOT, RayProcesses, printed_object

FIRST_JOB = """
import json, sys, ray, raylite
ray.init(runtime_env=json.loads(sys.argv[1]), log_to_driver=False)
raylite.connect("first", create=True, placement="dedicated").exec("CREATE TABLE t (n)")
"""
SECOND_JOB = """
import json, os, sys, ray, raylite
ray.init(namespace="raylite", log_to_driver=False)
raylite.connect("second", create=True, placement="dedicated").exec("CREATE TABLE t (n)")
def look(_):
    import importlib.util, os, sys
    return {
        "files": os.listdir(), "secret": os.environ.get("AWS_SESSION_TOKEN"),
        "module": bool(importlib.util.find_spec("job_module")), "raylite": sys.modules["raylite"].__file__,
    }
print(json.dumps(ray.get(ray.get_actor("primary:second").__ray_call__.remote(look))))
"""

pytestmark = pytest.mark.timeout(300)


def start_with(tmp_path, runtime_env):
    """Return the first job's standard error, and what the primary of a later job's database sees."""
    with RayProcesses(tmp_path) as cluster:
        cluster.start_head()
        first = cluster.python("-c", FIRST_JOB, json.dumps(runtime_env))
        return first.stderr, printed_object(cluster.python("-c", SECOND_JOB).stdout)


def test_actors_drop_the_jobs_files_and_keep_its_variables(tmp_path):
    for folder, name in (("job", "notes.txt"), ("job_module", "__init__.py")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / name).write_text("# the job's")
    runtime_env = {
        "working_dir": str(tmp_path / "job"),
        "py_modules": [str(tmp_path / "job_module")],
        "env_vars": {"AWS_SESSION_TOKEN": "a dummy"},
    }
    warning, seen = start_with(tmp_path, runtime_env)
    assert (seen["files"], seen["module"], seen["secret"]) == (["README"], False, "a dummy")
    assert "after the job ends: env_vars (AWS_SESSION_TOKEN)." in warning
    assert "a dummy" not in warning


def test_actors_keep_the_files_that_raylite_comes_from(tmp_path):
    shutil.copytree(
        ROOT / "src/raylite", tmp_path / "job/raylite", ignore=shutil.ignore_patterns("__pycache__")
    )
    warning, seen = start_with(tmp_path, {"working_dir": str(tmp_path / "job")})
    assert "working_dir_files" in seen["raylite"]
    assert "after the job ends: working_dir." in warning
    assert "raylite up" in warning
