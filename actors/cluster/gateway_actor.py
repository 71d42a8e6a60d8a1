"""The Ray actor of a gateway. Only its own process imports the HTTP server, so any actor can start it cheaply."""

from __future__ import annotations

import pkgutil

from raylite.actors.cluster.ray_actors import NamedActorSpec, options_pinned_to_node
from raylite.protocol.gateways import GATEWAY_SERVICE, GatewayOptions, gateway_name
from raylite.protocol.system import Settings


class Gateway:
    """Forwards Ray's calls to an instance of the class that `service` names, which documents them."""

    def __init__(self, service: str, name: str, listen: GatewayOptions, settings: Settings) -> None:
        self._service = pkgutil.resolve_name(service)(name, listen, settings)

    async def describe(self) -> object:
        return await self._service.describe()

    async def up(self, listen: GatewayOptions) -> object:
        return await self._service.up(listen)

    async def drain(self, notice_seconds: float) -> None:
        await self._service.drain(notice_seconds)

    async def drain_and_start_successor(self, node: str) -> None:
        await self._service.drain_and_start_successor(node)

    async def options(self) -> object:
        return self._service.options

    async def status(self) -> object:
        return await self._service.status()


def start_gateway_actor(node: str, listen: GatewayOptions, settings: Settings) -> None:
    """Ask Ray to start a gateway on a node, unless the node has one on that port. Blocks."""
    name = gateway_name(node, listen.port)
    NamedActorSpec(Gateway, name, options_pinned_to_node(node)).get_or_start(
        GATEWAY_SERVICE, name, listen, settings
    )
