"""Starts and stops the gateways of the HTTP API. A gateway is an actor that restarts on its own node after a crash."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from raylite.actors.cluster.head import run_head_request
from raylite.actors.cluster.ray_actors import (
    NamedActorSpec,
    kill_actor_by_name,
    list_actor_names,
    options_pinned_to_node,
)
from raylite.actors.cluster.ray_calls import call
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.system import Settings

_ACTOR_NAME_PREFIX: Final = "gateway"


class GatewayOptions(msgspec.Struct, frozen=True):
    """The address and options of a gateway.

    Attributes:
        region: The region from which the gateway queries databases.
        certificate_path: The path of a PEM certificate on the gateway's node, or "" for plain HTTP.
        private_key_path: The path of the certificate's private key.
        allows_unauthenticated: Whether requests need no token.
        max_requests_per_second: The number of requests per second that one caller may make, or 0 for no limit.
        allowed_origins: The origins whose web pages may send requests.
    """

    host: str
    port: int
    region: str
    certificate_path: str = ""
    private_key_path: str = ""
    allows_unauthenticated: bool = False
    max_requests_per_second: float = 0.0
    allowed_origins: tuple[str, ...] = ()

    @property
    def url(self) -> str:
        """The URL at which the gateway listens."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'https' if self.certificate_path else 'http'}://{host}:{self.port}"


def gateway_name(node: str, port: int) -> str:
    """Return the actor name of the HTTP gateway that listens on this node id and port."""
    return f"{_ACTOR_NAME_PREFIX}:{node[:12]}:{port}"


async def start_gateway(kind: type, node: str, listen: GatewayOptions, settings: Settings) -> str:
    """Return the URL of the gateway on a node and port. Start an actor of the class `kind` if there is none.

    Raises:
        NotAllowed: The running gateway has other options.
        Unreachable: The gateway cannot listen. Its actor is killed.
    """
    name = gateway_name(node, listen.port)
    actor = NamedActorSpec(kind, name, options_pinned_to_node(node))
    await run_head_request(actor.get_or_start, name, listen, settings)
    try:
        url: str = await call(name, "up", listen, seconds=limits.ACTOR_START_TIMEOUT_SECONDS)
    except Unreachable:
        await run_head_request(kill_actor_by_name, name)
        raise
    return url


async def drain_and_kill_gateway(name: str) -> None:
    """Kill a gateway once it has responded to the requests in progress."""
    await call(name, "drain", seconds=limits.GATEWAY_DRAIN_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS)
    await run_head_request(kill_actor_by_name, name)


async def list_gateway_names() -> Sequence[str]:
    """Return the actor names of all gateways."""
    return await run_head_request(list_actor_names, f"{_ACTOR_NAME_PREFIX}:")
