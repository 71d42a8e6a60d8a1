"""The gateway actor, which runs uvicorn and the HTTP API on its own event loop (docs/operations/gateways.md)."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence

import msgspec

from raylite.actors.cluster import gateways, nodes, scheduling
from raylite.actors.cluster.child_actor import run_in_child_actor
from raylite.actors.cluster.head import run_head_request
from raylite.client import lifecycle
from raylite.client.process import process
from raylite.client.regions import check_region_is_known
from raylite.gateway.databases import REGISTRY_PATIENCE
from raylite.gateway.server import (
    LISTEN_FAILURE_ADVICE,
    HttpServer,
    check_options,
    is_loopback,
    open_listening_socket,
)
from raylite.gateway.workers.supervisor import Supervisor
from raylite.gateway.workers.worker import Phase
from raylite.protocol import limits
from raylite.protocol.errors import Error, NotAllowed, Unreachable
from raylite.protocol.gateways import STOP_NOTICE_SECONDS, GatewayOptions, gateway_name
from raylite.protocol.status import ActorStatus
from raylite.protocol.system import Node, Settings
from raylite.runtime.platform import log
from raylite.runtime.platform.paths import node_data_directory
from raylite.runtime.platform.retry import retry
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.ports.registry import GetKeptGateways, KeepGateways
from raylite.runtime.ports.rpc import outcome_unknown_if_unreachable


class Gateway:
    """An actor that serves the HTTP API until it is drained.

    If it cannot listen on its port, it keeps retrying, and its `up` method raises the reason.
    """

    def __init__(self, name: str, listen: GatewayOptions, settings: Settings) -> None:
        self.name = name
        self.options = listen
        self.settings = settings
        logs = node_data_directory(settings.data_dir, settings.simulated_region_names) / "logs"
        log.start_logging(logs, name)
        self._listen_attempted = asyncio.Event()
        self._listen_error = ""
        on_node = listen.at_address(nodes.own_node_address())
        self._server = HttpServer(on_node, settings)
        self._workers = Supervisor(on_node, settings, lambda one: run_in_child_actor(name, logs, one.run))
        self._serve_task = asyncio.get_running_loop().create_task(self._listen_and_serve())

    async def up(self, listen: GatewayOptions) -> str:
        """Wait until the gateway listens, and return its URL.

        Raises `Unreachable` if it cannot listen, or `NotAllowed` if its settings differ from `listen`.
        """
        if listen != self.options:
            raise NotAllowed(
                f"a second gateway with different settings on port {listen.port} of the same node",
                f"Use another port, or stop the running gateway with `raylite serve --stop --port {listen.port}`.",
            )
        await wait_for_event(self._listen_attempted, listen.start_seconds / 2)
        if self._listen_error:
            raise Unreachable(self.name, self._listen_error, LISTEN_FAILURE_ADVICE)
        if not self._listen_attempted.is_set():
            raise Unreachable(self.name, f"the gateway did not start within {listen.start_seconds / 2:g} s")
        return self.options.url

    async def describe(self) -> dict[str, object]:
        """Return the gateway's name and options. See `ActorService.describe`."""
        return {"name": self.name, "primaries": [], "options": msgspec.to_builtins(self.options)}

    async def drain(self, notice_seconds: float) -> None:
        """Stop accepting connections, and wait for up to `GATEWAY_DRAIN_SECONDS` for the requests in flight.

        Before that, keep serving for `notice_seconds`, but tell load balancers and clients to go elsewhere.
        """
        self._server.announce_stop()
        self._workers.advance(Phase.STOP_ANNOUNCED)
        await asyncio.sleep(notice_seconds)
        self._workers.advance(Phase.DRAINING)
        if not self._server.drain():
            self._serve_task.cancel()
        await asyncio.wait([self._serve_task], timeout=limits.GATEWAY_DRAIN_SECONDS)

    async def drain_and_start_successor(self, node: str) -> None:
        """Stop serving because this Ray node is being drained, and start a replacement gateway on `node`.

        No replacement starts if this gateway listens on loopback, or if a node that is not being drained
        already has a gateway on the same port.
        """
        draining = asyncio.create_task(self.drain(STOP_NOTICE_SECONDS))
        try:
            staying = (one.id for one in await run_head_request(nodes.live_nodes) if not one.draining)
            others = {gateway_name(one, self.options.port) for one in staying}
            if not is_loopback(self.options.host) and others.isdisjoint(await gateways.list_gateway_names()):
                # If both nodes are on one machine, this gateway holds the port until the notice ends.
                await retry(
                    lambda: gateways.start_gateway(node, self.options.for_successor(), self.settings),
                    {Unreachable: 2 * STOP_NOTICE_SECONDS},
                )
                log.write_log_event(
                    log.LogEvent("state", f"replaced by {gateway_name(node, self.options.port)}")
                )
        except Error as error:
            log.write_log_event(
                log.LogEvent("problem", f"could not start a gateway on node {node[:8]}: {error.summary}")
            )
        await draining

    async def status(self) -> ActorStatus:
        """Return the gateway's state, and the reason if it cannot listen, a worker is missing or a job fails."""
        state = self._server.state
        problems = (
            (f"{self._listen_error}. {LISTEN_FAILURE_ADVICE}",)
            if self._listen_error
            else (*self._workers.problems, *self._server.jobs.problem_messages)
        )
        return ActorStatus(self.name, "gateway", self.options.region, os.getpid(), state, problems=problems)

    async def _listen_and_serve(self) -> None:
        hooks = self._workers.hooks if self.options.worker_count > 1 else None
        while True:
            try:
                with open_listening_socket(self.options) as bound:
                    self._listen_error = ""
                    await self._server.serve(bound, self._listen_attempted.set, hooks)
                return
            except (OSError, Error) as error:
                reason = error.summary if isinstance(error, Error) else error
                self._listen_error = f"the gateway cannot listen at {self.options.url}: {reason}"
                self._listen_attempted.set()
            await asyncio.sleep(limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS)


async def ensure_gateways_running(listen: GatewayOptions, *, every_node: bool = False) -> list[str]:
    """Ensure that a gateway runs on this node, or on every live storage node, and return the gateways' URLs.

    If `listen.region` is empty, each gateway uses the region of its node. With `every_node`, the registry keeps
    the gateways running from now on, unless they require no token.

    Raises:
        NotAllowed: Other machines could connect without a token, or a gateway with other settings has the
            port.
        Unreachable: A gateway cannot listen.
    """
    check_options(listen)
    settings = await asyncio.to_thread(lifecycle.settings)
    if listen.region:
        await check_region_is_known(settings, listen.region)
    if not every_node:
        (own,) = await _own_node_or_all_live_nodes(every_node=False)
        return [await gateways.start_gateway(own.id, listen.for_node(own, settings), settings)]
    storage = await run_head_request(scheduling.storage_nodes)
    if listen.allows_unauthenticated:
        await _start_gateways(storage, listen, settings, replace=False)
    else:
        await _start_and_keep_gateways(storage, listen, settings)
    return [listen.url_on(node) for node in storage]


async def _start_and_keep_gateways(
    storage: Sequence[Node], listen: GatewayOptions, settings: Settings
) -> None:
    """Start the gateways, and record their options once all of them listen. A failure keeps the earlier record."""
    kept = await _kept_gateways(listen.port)
    if kept == listen:
        await _start_gateways(storage, listen, settings, replace=True)
        return
    try:
        if kept:  # the registry would start a stopped gateway again with the earlier options
            await _keep_gateways(listen.port, None)
        await _start_gateways(storage, listen, settings, replace=kept is not None)
        kept = listen
    finally:
        if kept:
            await _keep_gateways(listen.port, kept)


async def _start_gateways(
    storage: Sequence[Node], listen: GatewayOptions, settings: Settings, *, replace: bool
) -> None:
    """Start a gateway on one node after another. With `replace`, first stop a gateway that has other options."""
    for node in storage:
        options = listen.for_node(node, settings)
        try:
            await gateways.start_gateway(node.id, options, settings)
        except NotAllowed:
            if not replace:
                raise
            await gateways.drain_and_kill_gateway(gateway_name(node.id, listen.port), STOP_NOTICE_SECONDS)
            await gateways.start_gateway(node.id, options, settings)


async def stop_gateways(
    port: int, *, every_node: bool = False, on_withdrawn: Callable[[], None] = lambda: None
) -> list[str]:
    """Drain and stop the gateways with this port, on this node or on every node. Return their names.

    If the registry would start one of them again, withdraw its record for the port, and call `on_withdrawn`. If the
    registry does not respond, stop the gateways all the same, and then raise an `Error`.
    """
    chosen = {node.id for node in await _own_node_or_all_live_nodes(every_node=every_node)}
    storage = {node.id for node in await run_head_request(scheduling.storage_nodes)}
    failure = None
    try:
        if chosen & storage and await _kept_gateways(port):
            await _keep_gateways(port, None)
            on_withdrawn()
    except Error as error:
        failure = error
    names = {gateway_name(node, port) for node in chosen}
    running = [one for one in await gateways.list_gateway_names() if one in names]
    await asyncio.gather(*map(gateways.drain_and_kill_gateway, running))
    if failure is not None:
        raise Error(
            f"The gateways were stopped, but those of `--every-node` may start again ({failure.summary}). "
            "Repeat the command when the registry responds."
        ) from failure
    return running


async def _kept_gateways(port: int) -> GatewayOptions | None:
    return await retry(lambda: process.peers.registry.perform(GetKeptGateways(port)), REGISTRY_PATIENCE)


async def _keep_gateways(port: int, options: GatewayOptions | None) -> None:
    with outcome_unknown_if_unreachable(f"the gateways on port {port}"):
        await retry(lambda: process.peers.registry.perform(KeepGateways(port, options)), REGISTRY_PATIENCE)


async def _own_node_or_all_live_nodes(*, every_node: bool) -> Sequence[Node]:
    alive = await run_head_request(nodes.live_nodes)
    own = await run_head_request(nodes.own_node_id)
    return alive if every_node else [one for one in alive if one.id == own]
