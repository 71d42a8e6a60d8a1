"""Implements `ActorEnvironment` for an actor that has its own Ray worker process."""

from __future__ import annotations

import os
import sys
import threading
import traceback
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import ray as _ray

from raylite.actors.cluster import handle_cache, head, nodes, ray_actors
from raylite.actors.cluster.head import run_head_request
from raylite.protocol import limits
from raylite.protocol.system import REGION_OF_UNLABELLED_NODES, ROUTING_ACTOR_NAME, Node
from raylite.runtime.platform import log
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.rpc import ActorMethodCaller

ray: Any = _ray  # Ray leaves parts of its API untyped


def make_ray_peer_client(call_top_level_actor: ActorMethodCaller) -> PeerActorClient:
    """Return the client through which this process calls raylite's actors by name, using Ray.

    While Ray's head node is slow, it gets the actors' endpoints from the routing actor instead of looking them up.
    """
    return PeerActorClient(call_top_level_actor, _should_avoid_gcs_actor_lookup)


def _should_avoid_gcs_actor_lookup(actor: str) -> bool:
    """Return whether it is better to ask the routing actor for an actor's endpoint than to look the actor up in Ray.

    That is so if the head node is slow, the actor's handle is not cached, and the routing actor's handle is.
    """
    actor_handle_cache = handle_cache.actor_handle_cache
    return (
        head.head_monitor.is_slow
        and actor_handle_cache.get(actor) is None
        and actor_handle_cache.get(ROUTING_ACTOR_NAME) is not None
    )


class RayActorEnvironment:
    """Gives an actor access to Ray and its own process. Implements `ActorEnvironment`. Pickled with the actor."""

    def __init__(self, call_top_level_actor: ActorMethodCaller) -> None:
        self._call_actor_process = call_top_level_actor

    @cached_property
    def actor_client(self) -> PeerActorClient:
        """The client through which this actor calls other actors. It is created in the actor's process."""
        return make_ray_peer_client(self._call_actor_process)

    def node(self) -> Node:
        region = nodes.own_region_label() or REGION_OF_UNLABELLED_NODES
        return Node(ray.get_runtime_context().get_node_id(), region)

    def node_address(self) -> str:
        return str(ray.util.get_node_ip_address())

    async def ping_head(self) -> None:
        await run_head_request(head.probe_head)

    async def ensure_idle_ray_worker(self, marker: Path) -> None:
        """Have Ray keep an idle worker process on this node, so that a replacement actor starts sooner.

        The node's actors touch the file `marker`, so that only one of them asks at a time.
        """
        await ray_actors.prestart_idle_ray_worker(
            marker, partial(run_head_request, nodes.run_task_in_disposable_worker)
        )

    def set_gauge(self, name: str, value: float, **tags: str) -> None:
        ray_actors.set_gauge(name, value, tags)

    def start_logging_to_file(self, folder: Path, actor: str) -> None:
        log.start_logging(folder, actor)

    def request_actor_exit(self) -> None:
        """Send this actor a Ray call that makes it exit without a restart.

        Ray accepts such an exit only inside one of the actor's own calls. It then waits for the calls that the actor
        has made, which may never end, so a kill follows.
        """
        own = ray.get_runtime_context().current_actor
        own.leave.remote()
        kill = threading.Timer(limits.LIVENESS_CHECK_TIMEOUT_SECONDS, ray_actors.kill, (own,))
        kill.daemon = True
        kill.start()

    def exit_actor_now(self) -> None:
        """Exit the actor. Must be called inside one of its methods."""
        ray.actor.exit_actor()

    def crash_and_restart_actor(self, error: BaseException) -> None:
        """End this process at once, with the error in its log. The actor is then restarted."""
        log.write_log_event(log.LogEvent("end", f"{type(error).__name__}: {error}"))
        log.flush_log_before_exit(limits.STUCK_PROCESS_EXIT_GRACE_SECONDS)
        traceback.print_exception(error, file=sys.stderr)
        sys.stderr.flush()
        os._exit(1)
