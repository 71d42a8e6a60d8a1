"""Tells Ray which nodes are dead, in a cluster whose head leaves that to raylite. Every function here blocks."""

from __future__ import annotations

import math
import socket
from collections.abc import Collection, Mapping
from typing import Final

from raylite.actors.cluster import head_status, node_probe, nodes, ray_private
from raylite.actors.cluster.node_probe import Reply
from raylite.actors.cluster.ray_private import Raylet
from raylite.policies.dead_nodes import UnreachableNode
from raylite.protocol.system import follower_actor_name
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime

_MAX_CHECK_GAP_SECONDS: Final = 30.0
"""After a longer pause between two checks, as without the head, a node's silence counts from the start."""


class DeadNodeRemover:
    """Remembers since when each node has been unreachable from this process."""

    def __init__(self) -> None:
        self._missed_since: dict[str, float] = {}
        self._checked_at = -math.inf
        self._journals: dict[str, list[str]] = {}

    def check(
        self, alive: Collection[str] = (), *, has_quorum: bool = False, is_stopped: bool = False
    ) -> bool:
        """Probe the nodes other than `alive`, and remove the dead ones. Return whether there were any.

        If the system `is_stopped`, no node has databases to protect, and every unreachable one counts as dead.
        """
        raylets = ray_private.live_raylets()
        replies = node_probe.probe(raylets, raylets.keys() - {*alive})
        now = boottime()
        earlier = self._missed_since if now - self._checked_at < _MAX_CHECK_GAP_SECONDS else {}
        missed = {
            node: earlier.get(node, now) for node, reply in replies.items() if reply is not Reply.GREETS
        }
        self._missed_since, self._checked_at = missed if has_quorum else {}, now
        if not (missed and head_status.leaves_nodes_to_raylite()):
            return False
        if is_stopped:
            return _remove(missed)
        succeeded = self._find_succeeded(raylets, replies, missed.keys())
        found = {
            node: UnreachableNode(
                node in succeeded, replies[node] is Reply.REFUSES, now - at if has_quorum else None
            )
            for node, at in missed.items()
        }
        return _remove([node for node, one in found.items() if one.is_dead])

    def _find_succeeded(
        self, raylets: Mapping[str, Raylet], replies: Mapping[str, Reply], missed: Collection[str]
    ) -> set[str]:
        others = [raylet for node, raylet in raylets.items() if node not in missed]
        found = {
            node
            for node in missed
            if replies[node] is Reply.REFUSES  # several nodes can share a machine
            and any(
                one.host == raylets[node].host and one.started_ms > raylets[node].started_ms for one in others
            )
        }
        plan = nodes.load_registry_start_args()
        if plan and (sites := [site for site in plan.sites if site.node in {*missed} - found]):
            known = {*missed, *(site.node for site in plan.sites)}
            new = [
                one
                for one in nodes.live_nodes()
                if one.id not in known and one.storage_opt_in_label is not False
            ]
            unscanned = [one for one in new if one.id not in self._journals]
            self._journals = {one.id: self._journals.get(one.id, []) for one in new}
            for node, disk in nodes.scan_data_directories(unscanned, plan.settings.data_dir, {}).items():
                ours = (one for one in disk.journals if one.system_id == plan.settings.system_id)
                self._journals[node] = [follower_actor_name(one.follower_number) for one in ours]
            found |= {
                site.node for site in sites if any(site.follower in one for one in self._journals.values())
            }
        return found


def _remove(node_ids: Collection[str]) -> bool:
    """Remove those of these nodes that the head cannot reach either. Return whether there were any."""
    raylets = ray_private.live_raylets() if node_ids else {}
    replies = node_probe.probe(
        raylets, [node for node in node_ids if node in raylets and not raylets[node].is_head]
    )
    dead = [
        node
        for node, reply in replies.items()
        if reply is Reply.REFUSES or (reply is Reply.SILENT and _is_silent_to_head(raylets[node]))
    ]
    for node in dead:
        log.write_log_event(log.LogEvent("state", f"telling Ray that node {node[:8]} is dead"))
        ray_private.unregister_node(node, "raylite found that the node's raylet is gone or unreachable")
    return bool(dead)


def _is_silent_to_head(raylet: Raylet) -> bool:
    address, greeting = (raylet.host, raylet.port), node_probe.HTTP2_GREETING

    def is_silent() -> bool:  # the head may lack raylite
        try:
            with socket.create_connection(address, 2.0) as connection:
                connection.sendall(greeting)
                connection.recv(1)
        except OSError as error:
            return not isinstance(error, ConnectionResetError)
        return False

    return bool(nodes.run_on_head(is_silent))
