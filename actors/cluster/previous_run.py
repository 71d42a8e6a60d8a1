"""Ends a run of raylite in a Ray cluster that continues, and deals with what that run has left in the GCS.

With GCS fault tolerance, that state outlives every node, and may be another release's. The disks have all that a start
needs, so the state is discarded. It only proves that a system exists.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from raylite.actors.cluster import dead_nodes, nodes, ray_actors, restarter
from raylite.actors.startup.data_directory import DataDirectory, DirectoryContents
from raylite.policies.placement.storage_nodes import nodes_eligible_for_followers
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.gateways import GATEWAY_NAME_PREFIX
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME, STANDBY_ACTOR_NAME

NODE_DEATH_WAIT_SECONDS: Final = 120.0
"""The time for Ray to declare the nodes of the previous run dead. Its health checks can take more than a minute."""
_OTHER_NODES_WAIT_SECONDS: Final = limits.SILENT_NODE_SECONDS + 60
"""The time for any other missing node to respond, or to count as dead."""
_SUPERVISORS: Final = ROUTING_ACTOR_NAME, REGISTRY_ACTOR_NAME, STANDBY_ACTOR_NAME
_ACTOR_NAME_PREFIXES: Final = ("follower:", "primary:", "replica:", "gateway:", HOST_ACTOR_NAME_PREFIX)


def check_options_are_known(directory: DataDirectory, cold: str) -> None:
    """Raise `Unreachable` if this process would restart the cluster's system without its cold storage.

    After a power loss, an application on another node can be quicker than `raylite up`.
    """
    if not (cold or directory.read_cold_storage_address()) and nodes.has_run_a_system():
        raise Unreachable(
            "the Ray cluster",
            f"raylite has stopped, and {directory.path} on this node does not record its options",
            "Run `raylite up` on the node that started it before, or here with --cold and the other original options.",
        )


def check_data_was_found(disks: Collection[DirectoryContents]) -> None:
    """Raise `Unreachable` if the cluster has run a system, but none of that system's disks is back."""
    is_recovering = any(
        one.system_record and one.system_record.rebuilt and one.first_registry_members is None
        for one in disks
    )
    if not (is_recovering or any(one.journals for one in disks)) and nodes.has_run_a_system():
        raise Unreachable(
            "the Ray cluster",
            "raylite has run in this cluster, but no live node has its data",
            "Start the storage nodes, then try again. If their disks are lost, run `raylite recover`. "
            "To create an empty system, first clear the head's state (docs/operations/head-node.md).",
        )


def wait_until_ended(*, is_lost: bool = False) -> None:
    """Wait until Ray has declared every storage node of the previous run dead, or raise `Unreachable`.

    Storage nodes that this process cannot reach may still serve. They are therefore removed only once half of them are
    known to be dead, or if an operator says that the system `is_lost`.

    A first start and a recovery must read the disk of every node that may store data. They therefore also wait until
    such a node responds or counts as dead, which takes as long as in a running system.
    """
    began = time.monotonic()
    needs_every_node = is_lost or not nodes.has_run_a_system()
    remover = dead_nodes.DeadNodeRemover()
    while True:
        live = nodes.live_nodes()
        previous, listed = nodes.recorded_storage_nodes(), {one.id for one in live}
        waited = time.monotonic() - began
        if previous & listed and (waited >= NODE_DEATH_WAIT_SECONDS or not nodes.has_system_stopped()):
            raise Unreachable(
                "the Ray cluster",
                "raylite was not started again, because Ray still lists some of its storage nodes as alive",
                "Check that this machine can reach the nodes of `ray status`, then try again.",
            )
        has_ended = is_lost or 2 * len(previous & listed) <= len(previous)
        if len(listed) > 1:
            with suppress(Unreachable):  # a head that has just started may run no task yet
                remover.check(has_quorum=needs_every_node, lost=previous if has_ended else ())
        is_undecided = any(one.id in remover.absences for one in nodes_eligible_for_followers(live))
        if not (previous & listed or (is_undecided and waited < _OTHER_NODES_WAIT_SECONDS)):
            return
        time.sleep(limits.RETRY_DELAY_SECONDS)


def discard() -> None:
    """Remove the state and the actors of a stopped system, or of an interrupted start."""
    wait_until_ended()
    _forget_and_kill()


def stop() -> None:
    """Kill the actors of a running system of any release, and leave Ray running. Raise `Unreachable` if one remains."""
    # A gateway would answer with errors while the others stop. Its clients retry a closed connection instead.
    for name in ray_actors.running_or_restarting_actor_names(GATEWAY_NAME_PREFIX):
        ray_actors.kill_actor_by_name(name)
    deadline = time.monotonic() + limits.ACTOR_START_TIMEOUT_SECONDS
    # Until they are dead, actors can start each other and store their state again.
    while (names := actor_names()) or nodes.encoded_registry_start_args():
        if time.monotonic() >= deadline:
            raise Unreachable("the Ray cluster", f"Ray did not stop {', '.join(sorted(names))}")
        _forget_and_kill()


def actor_names() -> set[str]:
    """Return raylite's actors. Users' actors can share the namespace, and those of early releases have no recipe."""
    named = filter(is_raylite_actor_name, ray_actors.list_actor_names(""))
    return restarter.restartable_actor_names("").union(named)


def is_raylite_actor_name(name: str) -> bool:
    """Return whether raylite gives this name to an actor."""
    return name.startswith(_ACTOR_NAME_PREFIXES) or name in _SUPERVISORS


def _forget_and_kill() -> None:
    names = actor_names()
    nodes.forget_system()  # first, because any client can start a registry from that state
    for name in dict.fromkeys((*_SUPERVISORS, *sorted(names))):
        ray_actors.kill_actor_by_name(name)
