"""Checks that every storage node can use cold storage, with that node's own credentials and mounts."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial

from raylite.actors.cluster import nodes, ray_calls, survey
from raylite.actors.cold.node_check import probe_cold_storage
from raylite.actors.startup import cold_move
from raylite.actors.startup.data_directory import DataDirectory
from raylite.policies.placement.storage_nodes import nodes_for_new_followers
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.system import Node, Settings
from raylite.runtime.platform.paths import node_data_directory
from raylite.runtime.platform.retry import retry


def find_cold_storage_problems(settings: Settings) -> str:
    """Test cold storage from every node that has or awaits a follower, and return a message if any fails, or "".

    Each node must be able to read, write, list and delete objects. Blocks.
    """
    plan = nodes.load_registry_start_args() if settings.cold else None
    if plan is None:
        return ""
    live = nodes.live_nodes()
    followers = {site.node: site.follower for site in plan.sites}
    # A drain stops the node's follower.
    staying = {one.id: followers[one.id] for one in live if one.id in followers and not one.draining}
    # A task needs a new process, which a node that is catching up after an outage can hardly start in time.
    failed = asyncio.run(_ask_followers(staying))
    if not settings.simulated_region_names:
        failed |= find_failing_nodes(nodes_for_new_followers(live, {*followers}, plan.goal), settings)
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


async def _ask_followers(followers_by_node: Mapping[str, str]) -> dict[str, str]:
    """Have followers test cold storage, and return the reasons for failures by node id."""
    seconds = limits.NODE_DISK_SCAN_TIMEOUT_SECONDS

    async def ask(follower: str) -> str:
        call = partial(ray_calls.call_top_level_actor, follower, "find_cold_storage_problem", seconds=seconds)
        try:
            return str(await retry(call, {Unreachable: seconds}))  # it may be restarting
        except Unreachable as error:
            return f"the check did not finish ({error.summary})"

    problems = await asyncio.gather(*map(ask, followers_by_node.values()))
    return {node: problem for node, problem in zip(followers_by_node, problems, strict=True) if problem}


def find_failing_nodes(
    storage: list[Node], settings: Settings, seconds: float = limits.NODE_DISK_SCAN_TIMEOUT_SECONDS
) -> dict[str, str]:
    """Test cold storage from these nodes, and return the reasons for failures by node id. Blocks."""
    failed = dict[str, str]()
    passed = nodes.run_on_nodes(storage, partial(probe_cold_storage, settings), failed, seconds=seconds)
    silent = f"the check did not finish within {seconds:g} s"
    return {node.id: failed.get(node.id, silent) for node in storage if node.id not in passed}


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
