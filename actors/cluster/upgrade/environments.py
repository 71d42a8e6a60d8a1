"""Checks that this process's Python environment is installed on the nodes, and starts processes from it."""

from __future__ import annotations

import math
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

import ray as _ray
from ray.exceptions import RayError

from raylite.actors.cluster import compatibility, interpreter, nodes, ray_private
from raylite.actors.cluster.ray_actors import options_pinned_to_node
from raylite.policies.placement.storage_nodes import nodes_eligible_for_followers
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.gateways import GATEWAY_SERVICE
from raylite.protocol.system import Node
from raylite.protocol.versions import PROTOCOL, RELEASE
from raylite.runtime.platform.machine import token_hex

ray: Any = _ray  # Ray leaves parts of its API untyped

ACTOR_MODULES: Final = ("raylite.actors.cluster.ray_calls", "raylite.actors.registry.standby")
GATEWAY_MODULE: Final = GATEWAY_SERVICE.partition(":")[0]
_VERSIONS: Final = "raylite {} (protocol {}) with Ray {} on Python {}.{}"
_PRINT_VERSIONS: Final = (
    "import importlib.metadata, sys, raylite.protocol.versions as found;"
    f"print({_VERSIONS!r}.format(found.RELEASE, found.PROTOCOL, importlib.metadata.version('ray'), *sys.version_info))"
)
_ARRIVAL_POLL_SECONDS: Final = 0.1
_IDLE_SECONDS: Final = 3600


def inspect_nodes(required: Sequence[Node]) -> tuple[dict[str, str], bool]:
    """Return why nodes lack this process's environment, by node id, and whether Ray runs from it on all of them."""

    def inspect(python: str, program: str, seconds: float) -> tuple[str, str]:
        # Another release runs this function, so it must not refer to raylite.
        try:
            done = subprocess.run(
                [python, "-P", "-c", program], capture_output=True, text=True, timeout=seconds, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            return sys.prefix, f"an error ({getattr(error, 'strerror', 'it timed out')})"
        last_line = (done.stderr if done.returncode else done.stdout).strip().rpartition("\n")[2]
        return sys.prefix, f"an error ({last_line})" if done.returncode else last_line

    seconds = limits.ACTOR_START_TIMEOUT_SECONDS
    task = ray.remote(num_cpus=0, max_retries=0)(inspect)
    calls = {
        node.id: task.options(**options_pinned_to_node(node.id)).remote(
            sys.executable, _PRINT_VERSIONS, seconds
        )
        for node in required
    }
    deadline = time.monotonic() + seconds
    expected = _VERSIONS.format(RELEASE, PROTOCOL, ray.__version__, *sys.version_info)
    problems: dict[str, str] = {}
    is_rays_own = True
    for node, call in calls.items():
        try:
            prefix, found = ray.get(call, timeout=max(0.0, deadline - time.monotonic()))
        except RayError:
            problems[node] = "it does not respond"
            continue
        is_rays_own &= prefix == sys.prefix
        if found != expected:
            problems[node] = f"{sys.executable} reports {found} instead of {expected}"
    return problems, is_rays_own


def choose_environment_for_restart() -> None:
    """Let a stopped system start from this process's environment, if Ray was started from another release's."""
    python = interpreter.current()
    is_new_release = nodes.recorded_version() not in ("", compatibility.RAYLITE_VERSION_STRING)
    if python != sys.executable and (python or is_new_release):
        problems, is_rays_own = inspect_nodes(nodes_eligible_for_followers(nodes.live_nodes()))
        interpreter.choose("" if problems or is_rays_own else sys.executable)


def start_idle_workers(counts: Mapping[Node, int], modules: Sequence[str]) -> None:
    """Have Ray keep processes with these modules on the nodes, until actors take them or this process disconnects.

    Each node starts one at a time. That leaves CPUs for queries, and a raylet may answer two requests with one worker.
    """
    environments = nodes.run_on_nodes(
        [*counts], _serialized_runtime_env, seconds=limits.ACTOR_START_TIMEOUT_SECONDS
    )
    records = {one["NodeID"]: one for one in ray.nodes()}
    job_id = ray.get_runtime_context().get_job_id()
    prefix = f"idle-worker/{token_hex(8)}/"
    ray_private.kv_put(interpreter.PRELOAD_GCS_KEY, " ".join((prefix, *modules)).encode())
    requested_at: dict[tuple[str, int], float] = {}
    while True:
        ready = Counter(key.decode().split("/")[2] for key in ray_private.kv_keys(prefix.encode()))
        if not (waiting := [node.id for node, count in counts.items() if ready[node.id] < count]):
            break
        for node in waiting:
            request = node, ready[node]
            if request not in requested_at and node in environments:
                ray_private.prestart_worker(records[node], job_id, environments[node], _IDLE_SECONDS)
                requested_at[request] = time.monotonic()
            if time.monotonic() - requested_at.get(request, -math.inf) > limits.ACTOR_START_TIMEOUT_SECONDS:
                raise Unreachable(
                    f"node {node[:8]}",
                    f"only {ready[node]} of the new processes started",
                    "Nothing was changed. Read Ray's raylet.err on that node, then try again.",
                )
        time.sleep(_ARRIVAL_POLL_SECONDS)
    ray_private.kv_delete(interpreter.PRELOAD_GCS_KEY)


def _serialized_runtime_env() -> str:
    """Ray matches workers to actors by this exact text."""
    return str(ray.get_runtime_context().get_runtime_env_string())
