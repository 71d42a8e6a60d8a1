"""Drains a node, and follows the drain's progress (docs/operations/nodes.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from raylite.client.admin.registry_calls import ask_registry
from raylite.client.catalogue import check_is_string
from raylite.client.lifecycle import init, joined_runtime, uses_in_process_system
from raylite.client.process import process
from raylite.policies.placement.draining import resolve_node_id
from raylite.protocol import limits
from raylite.protocol.errors import DrainIncomplete, NotAllowed, ParameterError, Unavailable
from raylite.protocol.operations import Operation
from raylite.protocol.status import DrainStatus
from raylite.router import backends
from raylite.router.background import background
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.registry import GetDrainStatus, RegistryClient, StartDrain, UndoDrain
from raylite.runtime.ports.rpc import ActorMethodCaller

ResultT = TypeVar("ResultT")


def drain_node(
    node: str,
    *,
    timeout: float = limits.DRAIN_WAIT_SECONDS,
    progress: Callable[[DrainStatus], object] | None = None,
) -> DrainStatus:
    """Move raylite off a Ray node, so that the node can be stopped. Writes continue meanwhile.

    The call blocks, and is safe to repeat. The drain continues if the caller stops waiting. raylite places nothing on
    the node until the node restarts or `undrain_node` is called.

    Args:
        node: The node's id, a unique prefix of the id, its IP address or its host name.
        timeout: The number of seconds to wait. With 0, the call starts the drain and returns its current status.
        progress: A function that is called with the drain's status about once a second.

    Returns:
        The drain's status. Unless `timeout` is 0, raylite has left the node.

    Raises:
        InvalidName: No node, or more than one node, matches `node`.
        NotAllowed: raylite has no other node to move to.
        ParameterError: `timeout` is not a number of at least 0.
        DrainIncomplete: The drain did not finish within `timeout`, or was undone meanwhile.
        Unavailable: raylite's registry did not respond. The drain may have started.

    Example:
        ```python
        raylite.drain_node("10.0.3.17", timeout=120)
        ```
    """
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout >= 0:
        raise ParameterError(f"the timeout must be a number of seconds, at least 0, not {timeout!r}")
    node_id = _resolve_node_id(node)
    deadline = boottime() + timeout
    status = background.run(_ask_registry(StartDrain(node_id)))
    while True:
        if progress is not None:
            progress(status)
        if status.done or not timeout:
            return status
        status = background.run(poll_drain_status(process.peers.call, status, deadline))


def undrain_node(node: str) -> None:
    """Let raylite use a node again, during or after its drain. Do nothing if the node is not drained.

    The node's followers start again. Databases that have moved stay where they are.

    Args:
        node: The node's id, a unique prefix of the id, its IP address or its host name.

    Raises:
        InvalidName: No node, or more than one node, matches `node`.
        NotAllowed: Ray itself is draining the node.
        Unavailable: raylite's registry did not respond.

    Example:
        ```python
        raylite.undrain_node("10.0.3.17")
        ```
    """
    node_id = _resolve_node_id(node)
    background.run(_ask_registry(UndoDrain(node_id)))


async def poll_drain_status(call: ActorMethodCaller, last: DrainStatus, deadline: float) -> DrainStatus:
    """Wait for one polling interval, and return the status of a node's drain from the registry.

    Raises `DrainIncomplete` if the deadline has passed, or if `undrain_node` has cancelled the drain.
    """
    state = last.summary
    while boottime() < deadline:
        await asyncio.sleep(min(limits.NODE_DRAIN_POLL_INTERVAL_SECONDS, deadline - boottime()))
        try:
            status = await RegistryClient(call).perform(GetDrainStatus(last.node))
        except Unavailable as error:  # the registry itself may be moving
            state = f"{last.summary} ({error.summary})"
            continue
        if status is None:
            raise DrainIncomplete(last.node[:8], "the drain was undone")
        return status
    raise DrainIncomplete(last.node[:8], f"the time limit has passed, and the node is still {state}")


def _resolve_node_id(node: str) -> str:
    check_is_string(node, "the node")
    init()
    if uses_in_process_system():
        raise NotAllowed("draining a node of a `raylite.local()` system", "Such a system has no Ray nodes.")
    return resolve_node_id(node, background.run(backends.load_ray_backend().node_names()))


async def _ask_registry(operation: Operation[ResultT]) -> ResultT:
    return await ask_registry(await joined_runtime(), operation)
