"""Tells Ray which nodes are dead, in a cluster whose head leaves that to raylite. Every function here blocks."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from raylite.actors.cluster import head_status, node_probe, nodes, ray_private
from raylite.actors.cluster.ray_private import Raylet, RayletMiss
from raylite.policies.dead_nodes import Absence
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.system import follower_actor_name
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime

_MAX_CHECK_GAP_SECONDS: Final = 60.0
"""After a longer pause between two checks, as without the head, a node's absence counts from the start.

One task that times out on a busy head must not cause such a pause.
"""
_LAST_CHECK_SECONDS: Final = 10.0
"""The timeout of the check that condemns a silent node. Ray's own checks give a slow node as long."""


class DeadNodeRemover:
    """Removes the nodes that neither this process nor Ray's head can reach.

    Attributes:
        absences: The nodes that both missed in the last check, and that do not count as dead yet.
    """

    def __init__(self) -> None:
        self.absences: dict[str, Absence] = {}
        self._checked_at = -math.inf
        self._journals: dict[str, list[str]] = {}

    def check(
        self, alive: Collection[str] = (), *, has_quorum: bool = False, lost: Collection[str] = ()
    ) -> bool:
        """Check the nodes, and remove the dead ones. Return whether there were any.

        Args:
            alive: The nodes that need no check.
            has_quorum: Whether this process is on the side of a partition that is to survive. Otherwise a node counts
                as dead only if it has a successor, or is `lost`.
            lost: The storage nodes of a system that has ended. One failed check is enough for them.

        Raises:
            Unreachable: The head could not check the nodes, or did not remove one.
        """
        raylets = ray_private.live_raylets()
        missed = node_probe.find_missing(
            {node: one for node, one in raylets.items() if not (one.is_head or node in alive)}
        )
        if not (missed and head_status.leaves_nodes_to_raylite()):
            self.absences = {}
            return False

        now = boottime()
        earlier = self.absences if has_quorum and now - self._checked_at < _MAX_CHECK_GAP_SECONDS else {}
        restarted = _find_restarted(raylets, missed)
        superseded = self._find_superseded(missed.keys() - restarted, missed.keys())
        suspects = missed.keys() if has_quorum else missed.keys() & {*restarted, *superseded, *lost}
        is_last_check = any(
            node in lost or (node in earlier and now - earlier[node].since >= limits.SILENT_NODE_SECONDS)
            for node in suspects
        )
        seconds = _LAST_CHECK_SECONDS if is_last_check else limits.LIVENESS_CHECK_TIMEOUT_SECONDS
        if not (suspects and (missed_by_head := _ask_head(raylets, suspects, seconds))):
            self.absences = {}
            return False

        absences, dead = {}, []
        for node, miss in missed_by_head.items():
            refuses = miss == missed[node] == "refuses"
            absence = earlier.get(node, Absence(now)).extended(now, refuses=refuses)
            if (
                node in lost
                or node in superseded
                or (refuses and node in restarted)
                or absence.means_death(now)
            ):
                dead.append(node)
            elif has_quorum:
                absences[node] = absence
        for node in dead:
            log.write_log_event(log.LogEvent("state", f"telling Ray that node {node[:8]} is dead"))
            ray_private.unregister_node(node, "raylite found that the node's raylet is gone or unreachable")
        self.absences, self._checked_at = absences, boottime()
        return bool(dead)

    def _find_superseded(self, candidates: Collection[str], missed: Collection[str]) -> set[str]:
        """Return the candidates whose follower's journal is now on a newer node."""
        plan = nodes.load_registry_start_args()
        if not (plan and (sites := [site for site in plan.sites if site.node in candidates])):
            return set()
        known = {*missed, *(site.node for site in plan.sites)}
        new = [
            one for one in nodes.live_nodes() if one.id not in known and one.storage_opt_in_label is not False
        ]
        unscanned = [one for one in new if one.id not in self._journals]
        self._journals = {one.id: self._journals.get(one.id, []) for one in new}
        for node, disk in nodes.scan_data_directories(unscanned, plan.settings.data_dir, {}).items():
            ours = (one for one in disk.journals if one.system_id == plan.settings.system_id)
            self._journals[node] = [follower_actor_name(one.follower_number) for one in ours]
        return {site.node for site in sites if any(site.follower in one for one in self._journals.values())}


def _find_restarted(raylets: Mapping[str, Raylet], missed: Mapping[str, RayletMiss]) -> set[str]:
    """Return the refusing nodes whose machine runs a newer node. Silence proves nothing: nodes can share a machine."""
    others = [raylet for node, raylet in raylets.items() if node not in missed]
    return {
        node
        for node, miss in missed.items()
        if miss == "refuses"
        and any(
            one.host == raylets[node].host and one.started_ms > raylets[node].started_ms for one in others
        )
    }


def _ask_head(
    raylets: Mapping[str, Raylet], suspects: Collection[str], seconds: float
) -> dict[str, RayletMiss]:
    """Check the suspects concurrently, in one task on the head. Return those that fail the check there too."""
    # The head may lack raylite, so the task refers to none of its names.
    check, max_threads = ray_private.make_raylet_health_check(seconds), node_probe.MAX_CONCURRENT_CHECKS
    heads = [node for node, one in raylets.items() if one.is_head]
    addresses = {node: (raylets[node].host, raylets[node].port) for node in (*heads, *suspects)}

    def find_missing() -> dict[str, RayletMiss] | None:
        with ThreadPoolExecutor(max_threads) as pool:
            checks = {node: pool.submit(check, node, *address) for node, address in addresses.items()}
        # A check that fails for the head's own raylet, as with a wrong certificate, would condemn every node.
        if heads and all(checks[node].result() for node in heads):
            return None
        return {node: miss for node, one in checks.items() if node not in heads and (miss := one.result())}

    # A check can wait twice: for gRPC, and for a plain connection.
    if (found := nodes.run_on_head(find_missing, 2 * seconds)) is None:
        raise Unreachable(
            "Ray's head node",
            "the head could not check the nodes that do not respond",
            "Check that the head runs tasks, has `ray[default]`, and can reach its own raylet.",
        )
    return found
