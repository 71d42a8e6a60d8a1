"""Chooses the `runtime_env` of raylite's actors, which outlive the Ray job that starts them (docs/guides/ray.md).

Ray merges the job's `runtime_env` into each actor's own. An actor can replace a field but cannot remove one, so an
empty package replaces the job's files. Environment variables stay, and may hold cold storage's credentials.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import io
import json
import os
import re
import warnings
import zipfile
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import ray as _ray

from raylite.actors.cluster import interpreter, nodes, ray_private
from raylite.protocol.system import Node

ray: Any = _ray  # Ray leaves parts of its API untyped

_RUNTIME_ENV_GCS_KEY: Final = b"runtime-env"
_EMPTY_PACKAGE_URI: Final = "gcs://_ray_pkg_raylite_empty.zip"
_RUNTIME_ENV_WITH_EMPTY_PACKAGES: Final[Mapping[str, object]] = {
    "working_dir": _EMPTY_PACKAGE_URI,
    "py_modules": [_EMPTY_PACKAGE_URI],
}
_ENV_FIELDS_NOT_NEEDING_JOB_FILES: Final = frozenset(
    (*_RUNTIME_ENV_WITH_EMPTY_PACKAGES, "env_vars", "excludes", "config", "pip", "uv", "conda")
)
"""The `runtime_env` fields that work without the Ray job's uploaded files.

A field still needs those files if its value names `_WORKING_DIR_ENV_VAR`. A setup hook may need them, so it is not
listed.
"""
_WORKING_DIR_ENV_VAR: Final = "RAY_RUNTIME_ENV_CREATE_WORKING_DIR"
_ENV_FIELDS_NOT_AFFECTING_ACTORS: Final = ("excludes", "config")
_RAY_PACKAGE_FOLDER_NAMES: Final = ("working_dir_files", "py_modules_files")
"""The folders into which Ray unpacks a job's files."""


def choose_and_store_runtime_env() -> None:
    """Derive the `runtime_env` of all raylite actors from that of the current job, and store it in the GCS.

    Warn about the fields that the actors inherit from the job. Blocks.
    """
    chosen = runtime_env_for_raylite_actors(_current_runtime_env(), _workers_need_job_files)
    ray_private.kv_put(_RUNTIME_ENV_GCS_KEY, json.dumps(chosen).encode())
    interpreter.store()
    if kept := describe_inherited_env_fields(chosen):
        warnings.warn(
            f"raylite's actors keep this job's runtime_env after the job ends: {', '.join(kept)}. "
            "To avoid that, install raylite on every node, and run `raylite up` before you submit jobs.",
            RuntimeWarning,
            stacklevel=2,
        )


def runtime_env_actor_options() -> dict[str, Any]:
    """Return Ray actor options that select raylite's stored `runtime_env` instead of this process's. Blocks."""
    stored = ray_private.kv_get(_RUNTIME_ENV_GCS_KEY)
    changed = (
        runtime_env_overrides(interpreter.runtime_env() | json.loads(stored), _current_runtime_env())
        if stored
        else {}
    )
    if any(changed.get(field) == empty for field, empty in _RUNTIME_ENV_WITH_EMPTY_PACKAGES.items()):
        # Ray deletes a package that no actor uses.
        ray_private.put_runtime_env_package(_EMPTY_PACKAGE_URI, _build_empty_package_zip())
    return {"runtime_env": changed} if changed else {}


def describe_stored_runtime_env() -> list[str]:
    """Return the fields that the running actors have inherited from a job. Blocks."""
    return describe_inherited_env_fields(json.loads(ray_private.kv_get(_RUNTIME_ENV_GCS_KEY) or "{}"))


def runtime_env_for_raylite_actors(job: Mapping[str, Any], needs_files: Callable[[], bool]) -> dict[str, Any]:
    """Return the `runtime_env` for raylite's actors: the job's own, without `working_dir` and `py_modules`.

    Those two fields are kept if another field may refer to their files, or if `needs_files()` says that
    raylite itself needs them.
    """
    others = {field: value for field, value in job.items() if field not in _RUNTIME_ENV_WITH_EMPTY_PACKAGES}
    is_independent = all(
        field in _ENV_FIELDS_NOT_NEEDING_JOB_FILES or field.startswith("_ray_") for field in others
    )
    if len(others) == len(job) or not is_independent or _WORKING_DIR_ENV_VAR in json.dumps(others):
        return dict(job)
    return dict(job) if needs_files() else others


def runtime_env_overrides(system: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `runtime_env` fields that a new actor must override to get raylite's environment.

    `system` is the `runtime_env` that the actor should have. `own` is the `runtime_env` of the creating process, which
    the actor would otherwise inherit.
    """
    wanted = {
        field: empty for field, empty in _RUNTIME_ENV_WITH_EMPTY_PACKAGES.items() if field in own
    } | dict(system)
    return {field: value for field, value in wanted.items() if own.get(field) != value}


def describe_inherited_env_fields(environment: Mapping[str, Any]) -> list[str]:
    """Return the names of the fields of a `runtime_env` that affect actors, for a warning.

    Environment variables are listed without their values, which may be secret.
    """
    return [
        f"env_vars ({', '.join(sorted(value))})" if field == "env_vars" else field
        for field, value in sorted(environment.items())
        if value and field not in _ENV_FIELDS_NOT_AFFECTING_ACTORS and not field.startswith("_ray_")
    ]


def _current_runtime_env() -> dict[str, Any]:
    current: dict[str, Any] = json.loads(ray.get_runtime_context().get_runtime_env_string() or "{}")
    return current


def _workers_need_job_files() -> bool:
    """Return whether raylite needs the Ray job's `working_dir` or `py_modules`.

    The check runs in a worker, because a driver has other import paths.
    """
    variables = tuple(_current_runtime_env().get("env_vars", {}).values())
    found = nodes.run_on_nodes(
        [Node(nodes.own_node_id(), "")], partial(_this_process_uses_job_files, variables), {}
    )
    return next(iter(found.values()), True)


def _this_process_uses_job_files(variables: tuple[str, ...]) -> bool:
    """Return whether this process depends on the Ray job's uploaded files.

    It does if they contain raylite, one of its dependencies, or a file that an environment variable names.
    """
    paths = [__file__]
    paths += [os.path.abspath(part) for value in variables for part in value.split(os.pathsep) if part]
    try:
        requirements = importlib.metadata.requires("raylite") or []
    except importlib.metadata.PackageNotFoundError:
        requirements = []
    for requirement in requirements:
        spec = importlib.util.find_spec(re.split(r"[^\w-]", requirement)[0].replace("-", "_"))
        paths += [spec.origin] if spec and spec.origin else []
    return any(
        os.path.exists(path) and folder in path.split(os.sep)
        for path in paths
        for folder in _RAY_PACKAGE_FOLDER_NAMES
    )


def _build_empty_package_zip() -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr("README", "raylite's actors use this package instead of a job's files.\n")
    return buffer.getvalue()
