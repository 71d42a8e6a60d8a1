"""Starts and stops the gateways of the HTTP API. A gateway is an actor that restarts on its own node after a crash."""

from __future__ import annotations

from collections.abc import Sequence

from raylite.actors.cluster.gateway_actor import start_gateway_actor
from raylite.actors.cluster.head import run_head_request
from raylite.actors.cluster.ray_actors import kill_actor_by_name, list_actor_names
from raylite.actors.cluster.ray_calls import call
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.gateways import GATEWAY_NAME_PREFIX, GatewayOptions, gateway_name
from raylite.protocol.system import Settings

__all__ = ["GatewayOptions", "drain_and_kill_gateway", "list_gateway_names", "start_gateway"]


async def start_gateway(node: str, listen: GatewayOptions, settings: Settings) -> str:
    """Return the URL of the gateway on a node and port. Start the gateway if there is none.

    Raises:
        NotAllowed: The running gateway has other options.
        Unreachable: The gateway cannot listen. Its actor is killed.
    """
    name = gateway_name(node, listen.port)
    await run_head_request(start_gateway_actor, node, listen, settings)
    try:
        url: str = await call(name, "up", listen, seconds=listen.start_seconds)
    except Unreachable:
        await run_head_request(kill_actor_by_name, name)
        raise
    return url


async def drain_and_kill_gateway(name: str, notice_seconds: float = 0.0) -> None:
    """Kill a gateway once it has responded to the requests in progress. See `Gateway.drain`."""
    seconds = notice_seconds + limits.GATEWAY_DRAIN_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS
    await call(name, "drain", notice_seconds, seconds=seconds)
    await run_head_request(kill_actor_by_name, name)


async def list_gateway_names() -> Sequence[str]:
    """Return the actor names of all gateways."""
    return await run_head_request(list_actor_names, GATEWAY_NAME_PREFIX)
