"""Checks that every storage node can use cold storage, with that node's own credentials and mounts."""

from __future__ import annotations

from functools import partial

from raylite.actors.cluster import nodes, survey
from raylite.actors.cold import encryption, marker, probe
from raylite.actors.cold.folder_store import open_store
from raylite.actors.startup import cold_move
from raylite.actors.startup.data_directory import DataDirectory
from raylite.policies.placement.storage_nodes import nodes_for_new_followers
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.system import Node, Settings
from raylite.runtime.platform.paths import node_data_directory


def find_cold_storage_problems(settings: Settings) -> str:
    """Test cold storage from every node that has or awaits a follower, and return a message if any fails, or "".

    Each node must be able to read, write, list and delete objects. Blocks.
    """
    plan = nodes.load_registry_start_args() if settings.cold else None
    if plan is None:
        return ""
    node_ids = {site.node for site in plan.sites}
    live = nodes.live_nodes()
    storage = [node for node in live if node.id in node_ids]
    if not settings.simulated_region_names:
        storage += nodes_for_new_followers(live, node_ids, plan.goal)
    failed = find_failing_nodes(storage, settings)
    # A head that has just restarted still lists the nodes that died while it was down.
    remaining = {node.id for node in nodes.live_nodes()}
    problems = survey.describe_node_failures({node: why for node, why in failed.items() if node in remaining})
    if not problems:
        return ""
    return (
        f"raylite is running, but some nodes cannot use cold storage ({'; '.join(problems)}). A new node gets no data "
        "until it can read cold storage, and primaries on the others upload nothing. Give every storage node access to "
        f"it, then repeat the command to check again. {settings.cold_stores[0].move_advice}."
    )


def find_failing_nodes(
    storage: list[Node], settings: Settings, seconds: float = limits.NODE_DISK_SCAN_TIMEOUT_SECONDS
) -> dict[str, str]:
    """Test cold storage from these nodes, and return the reasons for failures by node id. Blocks."""
    failed = dict[str, str]()
    passed = nodes.run_on_nodes(storage, partial(probe_cold_storage, settings), failed, seconds=seconds)
    silent = f"the check did not finish within {seconds:g} s"
    return {node.id: failed.get(node.id, silent) for node in storage if node.id not in passed}


def probe_cold_storage(settings: Settings) -> bool:
    """Read, write, list and delete an object in cold storage, as a primary does. Raise the store's error on failure."""
    for one in settings.cold_stores:
        store = open_store(one.cold, limits.NODE_DISK_SCAN_TIMEOUT_SECONDS / 3)
        marker.check_store_owner(store, settings.system_id)
        encryption.check_key(store, marker.read_store_owner(store))
        store.now()  # writes, lists and deletes an object
        probe.check_conditional_writes(store)
    return True


def read_log_starts(storage: list[Node], data_dir: str) -> list[cold_move.LogStart]:
    """Read the journals on these nodes. Raise `Unreachable` unless most of them respond. Blocks."""
    failed = dict[str, str]()
    found = nodes.run_on_nodes(
        storage, partial(_read_own_log_starts, data_dir), failed, seconds=limits.BOOTSTRAP_WAIT_SECONDS
    )
    if storage and 2 * len(found) <= len(storage):
        reason = f"only {len(found)} of {len(storage)} storage nodes reported what cold storage must hold"
        raise Unreachable(
            "the Ray cluster",
            "; ".join([reason, *survey.describe_node_failures(failed)]),
            "raylite was not started. Check the nodes, then try again.",
        )
    return [one for starts in found.values() for one in starts]


def _read_own_log_starts(data_dir: str) -> list[cold_move.LogStart]:
    return cold_move.read_log_starts(DataDirectory(node_data_directory(data_dir)))
