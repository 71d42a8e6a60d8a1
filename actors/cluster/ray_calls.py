"""Calls actors by name through Ray. A caller of the registry also restarts it if it is dead or hangs."""

from __future__ import annotations

import asyncio
import importlib
from typing import Any, Final

import ray as _ray
from ray.exceptions import ActorUnavailableError, RayActorError, RayError

from raylite.actors.cluster import handle_cache, head, launch, nodes, restart_history
from raylite.actors.cluster.actor_environment import make_ray_peer_client
from raylite.actors.cluster.dead_nodes import DeadNodeRemover
from raylite.actors.cluster.head import run_head_request
from raylite.actors.cluster.ray_actors import to_raylite_error
from raylite.actors.registry.supervision import restarts
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.gateways import GATEWAY_NAME_PREFIX
from raylite.protocol.quorum import Member
from raylite.protocol.replication import messages as m
from raylite.protocol.system import RAY_NAMESPACE, REGISTRY_ACTOR_NAME
from raylite.protocol.versions import PROTOCOL
from raylite.runtime.platform.executor import DaemonThreadPoolExecutor, run_in_daemon_thread
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.rpc import ACTOR_NOT_RUNNING_REASON, actor_display_name, request_display_name
from raylite.runtime.stream.codec import decode_wire_message, encode_wire_message

ray: Any = _ray  # Ray leaves parts of its API untyped

_handle_lookup_executor: Final = DaemonThreadPoolExecutor(8, "raylite-lookup")
"""Threads that look up actor handles. A lookup blocks while Ray's head is down, and must not starve other work."""
_registry_hang_check_tasks: Final[dict[tuple[asyncio.AbstractEventLoop, Any], asyncio.Task[bool]]] = {}
"""The running tasks that check whether the registry actor hangs, by event loop and actor handle."""
_next_hang_check_at: Final[dict[Any, float]] = {}
"""The earliest time for the next check of the registry actor that has last responded to one, by its handle."""
_MAX_HANG_CHECK_PAUSE_SECONDS: Final = 5.0
_dead_node_remover: Final = DeadNodeRemover()


async def call_top_level_actor(
    actor: str, method: str, *arguments: object, seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS
) -> Any:
    """Call a method of a named actor that has its own process, and return the result.

    Raise the method's own `Error`, or `Unreachable` if the call fails or times out. The method may have
    run even then. A call to the registry actor also replaces that actor if it hangs.
    """
    try:
        async with asyncio.timeout(seconds):
            if (handle := handle_cache.actor_handle_cache.get(actor)) is None:
                with head.head_monitor.probe_if_request_is_slow():
                    handle = await asyncio.get_running_loop().run_in_executor(
                        _handle_lookup_executor, _look_up_handle, actor
                    )
                handle_cache.actor_handle_cache.put(actor, handle)
            # See `compatibility`.
            guard = {} if actor.startswith(GATEWAY_NAME_PREFIX) else {"protocol": PROTOCOL}
            reply = getattr(handle, method).remote(*arguments, **guard)
            return await (_await_registry_reply(handle, reply) if actor == REGISTRY_ACTOR_NAME else reply)
    except RayActorError as error:
        reason = f"the actor is not running or cannot be reached ({type(error).__name__})"
        raise Unreachable(actor_display_name(actor), reason) from error
    except TimeoutError as error:
        reason = f"no response to the {request_display_name(method, arguments)} request within {seconds:g} s"
        raise Unreachable(actor_display_name(actor), reason) from error
    except RayError as error:
        raise to_raylite_error(error, actor) from error


actor_client: Final = make_ray_peer_client(call_top_level_actor)
"""The client through which this process calls raylite's actors by name."""
call: Final = actor_client.call
"""Calls a method of a named actor, which may be a hosted primary or replica. See `PeerActorClient.call`."""


def _look_up_handle(actor: str) -> Any:
    """Return the named actor's handle. Start the registry if a process killed it and then failed to restart it."""
    if not ray.is_initialized():  # asked for an actor, Ray would start a cluster by itself
        raise Unreachable(
            actor_display_name(actor),
            "the actor cannot be reached, because this process has disconnected from the Ray cluster",
            "Connect to raylite again.",
        )
    try:
        return ray.get_actor(actor, namespace=RAY_NAMESPACE)
    except ValueError:
        plan = nodes.load_registry_start_args() if actor == REGISTRY_ACTOR_NAME else None
        if plan is None:
            raise Unreachable(actor_display_name(actor), ACTOR_NOT_RUNNING_REASON) from None
        return launch.start_registry(plan, call_top_level_actor)


async def _await_registry_reply(registry: Any, reply: Any) -> Any:
    """Wait for the result of a call to the registry actor, and check meanwhile whether the actor hangs.

    Raise `Unreachable` if the actor hung and has been replaced.
    """
    waiting = asyncio.ensure_future(reply)
    try:
        while not (await asyncio.wait([waiting], timeout=limits.REGISTRY_RESPONSE_WAIT_SECONDS))[0]:
            if boottime() < _next_hang_check_at.get(registry, 0.0):
                continue
            check = _get_or_start_registry_hang_check(registry)  # it needs Ray's head, and the reply does not
            await asyncio.wait([waiting, check], return_when=asyncio.FIRST_COMPLETED)
            if check.done() and check.result():
                raise Unreachable(
                    actor_display_name(REGISTRY_ACTOR_NAME),
                    "the actor did not respond and has been restarted",
                )
        return waiting.result()
    except ActorUnavailableError:
        # A restarted machine can refuse at once, while Ray still lists its old actors.
        if boottime() >= _next_hang_check_at.get(registry, 0.0):
            _get_or_start_registry_hang_check(registry)
        raise
    finally:
        waiting.cancel()


def _get_or_start_registry_hang_check(registry: Any) -> asyncio.Task[bool]:
    """Return the task that checks whether the registry hangs, and start it if necessary.

    All waiting calls share the task. It outlives them, because a replacement must not stop midway.
    """
    key = asyncio.get_running_loop(), registry
    if key not in _registry_hang_check_tasks:
        _registry_hang_check_tasks[key] = asyncio.create_task(_try_replace_hung_registry(registry))
        _registry_hang_check_tasks[key].add_done_callback(lambda _: _registry_hang_check_tasks.pop(key))
    return _registry_hang_check_tasks[key]


async def _try_replace_hung_registry(registry: Any) -> bool:
    """Replace the registry if it hangs. Return whether it was replaced."""
    try:
        return await _replace_registry_if_hung(registry)
    except Unreachable:  # Ray's head is down, so no actor could start
        return False


def _postpone_hang_check(registry: Any, response_seconds: float) -> None:
    """Spare a registry that has responded to a check: the later the response, the longer."""
    pause = 2 * (limits.REGISTRY_RESPONSE_WAIT_SECONDS + response_seconds)
    _next_hang_check_at.clear()
    _next_hang_check_at[registry] = boottime() + min(pause, _MAX_HANG_CHECK_PAUSE_SECONDS)


async def _replace_registry_if_hung(registry: Any) -> bool:
    plan = await run_head_request(nodes.load_registry_start_args)
    if plan is None:
        return False
    # Most processes never need the supervisor. Importing it takes too long for an event loop.
    await run_in_daemon_thread(
        lambda: importlib.import_module("raylite.actors.registry.supervision.registry_failure")
    )
    from raylite.actors.registry.supervision.liveness import ActorFailure, FailureDetector  # noqa: PLC0415
    from raylite.actors.registry.supervision.registry_failure import detect_registry_failure  # noqa: PLC0415

    has_responded = False

    async def responds() -> bool:
        nonlocal has_responded
        began = boottime()
        try:
            await registry.status.remote(protocol=PROTOCOL)
            _postpone_hang_check(registry, boottime() - began)
        except ActorUnavailableError as error:  # its node may be gone, although Ray lists both as alive
            raise Unreachable(actor_display_name(REGISTRY_ACTOR_NAME), "it cannot be reached") from error
        except RayError:  # another process has replaced the actor, or it has died
            pass
        has_responded = True
        return True

    async def inspect(member: Member) -> object:
        request = encode_wire_message(m.LogStatusRequest(plan.record.registry_id))
        return decode_wire_message(await call_top_level_actor(member.follower, "ask", request))

    def replace(failure: ActorFailure) -> None:
        # Many callers can notice one hang.
        is_first = nodes.actor_process_state(registry) == failure.process_state
        launch.start_registry(plan, call_top_level_actor, failure.process_state.node, replaces=registry)
        if is_first:
            restarts.actor_restart_listeners.add(restart_history.add)  # this process may be a client
            restarts.report_actor_restart(REGISTRY_ACTOR_NAME, failure.cause)

    detector = FailureDetector(launch.RayCluster(plan.settings, call_top_level_actor), lambda: plan.sites)
    failure = await detect_registry_failure(detector, responds, plan.members, inspect)
    if failure is not None:
        await run_head_request(replace, failure)
    elif len({site.node for site in plan.sites}) > 1 and not has_responded:
        # No lease can be shown to have expired if most nodes have restarted, and only this ends their old actors.
        await run_head_request(_dead_node_remover.check)
    return failure is not None
