"""Keeps a driver from printing the warnings that Ray issues about raylite's workers.

`raylite status` and the actors' logs report their failures. Warnings about the program's own workers still appear.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Any, Final

from ray.exceptions import RayError

from raylite.actors.cluster import ray_private
from raylite.actors.cluster.previous_run import is_raylite_actor_name

_MANY_WORKERS: Final = re.compile(
    r"WARNING: (\d+) PYTHON worker processes have been started on node: (\w+) .*? concurrency \((\d+)\)"
)
_DEAD_WORKER: Final = re.compile(
    r"A worker died or was killed .*? Node ID: (\w+) .*? Worker PID: (\d+)", re.DOTALL
)
_WARNING_MULTIPLE: Final = 4
"""Ray warns once a node has this many workers for each one that it may start at a time."""
_WORKERS_WITHOUT_ACTOR: Final = 4
"""An allowance for raylite's spare workers, and for those that scan a disk or hold a lock."""
_has_started_system = False


@cache
def hide() -> None:
    """Filter the warnings from now on."""
    ray_private.filter_cluster_warnings(is_about_raylite)


def hide_failures() -> None:
    """Filter the deaths of actors too. Ray reports them only to the job that has started raylite."""
    global _has_started_system  # noqa: PLW0603 - the filter belongs to the process
    _has_started_system = True


def is_about_raylite(warning: str) -> bool:
    """Return whether Ray would not have issued this warning without raylite's actors. Blocks."""
    if found := _MANY_WORKERS.match(warning):
        ours = len(_raylite_actors(actor_state_name="PENDING_CREATION"))
        ours += sum(one["Address"]["NodeID"] == found[2] for one in _raylite_actors(actor_state_name="ALIVE"))
        return ours > 0 and int(found[1]) - ours - _WORKERS_WITHOUT_ACTOR < _WARNING_MULTIPLE * int(found[3])
    if _has_started_system and (found := _DEAD_WORKER.match(warning)):
        return any((one["Address"]["NodeID"], str(one["Pid"])) == found.groups() for one in _raylite_actors())
    return False


def _raylite_actors(**filters: str) -> list[dict[str, Any]]:
    try:
        records = ray_private.actor_records(**filters)
    except RayError:  # the program is disconnecting
        return []
    return [one for one in records if one["IsDetached"] and is_raylite_actor_name(one["Name"])]
