"""Finds, calls, kills and defines named Ray actors, with deadlines and raylite's errors."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, cast

import ray as _ray
from ray.exceptions import GetTimeoutError, RayError
from ray.util.metrics import Gauge
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylite.actors.cluster import actor_process, handle_cache, restarter
from raylite.actors.cluster.head import run_head_request
from raylite.actors.cluster.restarter import ActorStartRecipe
from raylite.protocol import limits
from raylite.protocol.errors import Error, NoReply, Unreachable
from raylite.protocol.limits import SPARE_WORKER_REQUEST_INTERVAL_SECONDS
from raylite.protocol.metrics import METRIC_INFO_BY_NAME
from raylite.protocol.system import RAY_NAMESPACE, ROUTING_ACTOR_NAME
from raylite.protocol.versions import PROTOCOL
from raylite.runtime.ports.rpc import ACTOR_NOT_RUNNING_REASON, actor_display_name
from raylite.runtime.stream.codec import WireMessage, decode_wire_message, encode_wire_message

ray: Any = _ray  # Ray leaves parts of its API untyped


def find_actor_handle(actor: str) -> Any:
    """Return the handle of the named actor, or None. Blocks."""
    try:
        return ray.get_actor(actor, namespace=RAY_NAMESPACE)
    except ValueError:
        return None


def list_actor_names(prefix: str) -> list[str]:
    """Return the sorted names of raylite's actors that start with `prefix`. Blocks."""
    found: list[dict[str, str]] = ray.util.list_named_actors(all_namespaces=True)
    names = [one["name"] for one in found if one["namespace"] == RAY_NAMESPACE]
    return sorted(name for name in names if name.startswith(prefix))


def running_or_restarting_actor_names(prefix: str) -> list[str]:
    """Return the names, starting with `prefix`, of the actors that are running or awaiting a restart.

    Use this function, rather than `list_actor_names`, to find the actors to stop.
    """
    return sorted({*restarter.restartable_actor_names(prefix), *list_actor_names(prefix)})


def kill(handle: Any) -> None:
    """Kill the actor of a handle, and free its name. Ray does not restart the actor."""
    ray.kill(handle, no_restart=True)


def kill_actor_by_name(actor: str) -> None:
    """Kill the actor that has this name now, if any, and cancel its restart."""
    restarter.cancel_restart(actor)
    handle = find_actor_handle(actor)
    if handle is not None:
        kill(handle)


def wait_for_results(calls: Sequence[Any], what: str) -> list[Any]:
    """Return the results of Ray calls. Raise `Unreachable` after `PROCESS_START_TIMEOUT_SECONDS`."""
    try:
        return list(ray.get(list(calls), timeout=limits.PROCESS_START_TIMEOUT_SECONDS))
    except GetTimeoutError as error:
        advice = "Check the nodes with `ray status`, then try again."
        raise Unreachable(
            what, f"no response within {limits.PROCESS_START_TIMEOUT_SECONDS:g} s of starting", advice
        ) from error
    except RayError as error:
        raise to_raylite_error(error, what) from error


def gather_successful_call_results(calls: Sequence[Any]) -> list[Any]:
    """Return the results of the Ray calls that succeed within `PROCESS_START_TIMEOUT_SECONDS`. Never raises."""
    done, _ = ray.wait(list(calls), num_returns=len(calls), timeout=limits.PROCESS_START_TIMEOUT_SECONDS)
    found: list[Any] = []
    for one in done:
        with contextlib.suppress(RayError):
            found.append(ray.get(one))
    return found


async def send_request(actor: str, payload: WireMessage, seconds: float) -> WireMessage | None:
    """Send a request to the named actor as a Ray call. Return its reply, or None if the reply is empty.

    Raises:
        Unreachable: The request was not sent.
        NoReply: The request may have been sent, but no reply arrived.
    """
    if (handle := handle_cache.actor_handle_cache.get(actor)) is None:
        try:
            async with asyncio.timeout(seconds):
                handle = await run_head_request(find_actor_handle, actor)
        except TimeoutError as error:
            reason = f"Ray did not find the actor within {seconds:.1f} s"
            raise Unreachable(actor_display_name(actor), reason) from error
        if handle is None:
            raise Unreachable(actor_display_name(actor), ACTOR_NOT_RUNNING_REASON)
        handle_cache.actor_handle_cache.put(actor, handle)
    try:
        async with asyncio.timeout(seconds):
            answer: bytes = await handle.ask.remote(encode_wire_message(payload), protocol=PROTOCOL)
    except TimeoutError as error:
        raise NoReply(actor, f"no response within {seconds:.1f} s") from error
    except RayError as error:
        raise NoReply(actor, f"the call to the actor failed in Ray ({type(error).__name__})") from error
    return decode_wire_message(answer) if answer else None


def to_raylite_error(error: RayError, actor: str) -> Error:
    """Return the raylite error that an actor's method raised, or `Unreachable` for any other failure."""
    cause = getattr(error, "cause", None)
    if isinstance(cause, Error):
        return cause
    return Unreachable(actor_display_name(actor), f"the call failed: {str(error).splitlines()[-1]}")


_gauges: dict[str, Any] = {}


def set_gauge(name: str, value: float, tags: dict[str, str]) -> None:
    """Set a metric, which Ray exports as `ray_NAME`. A metric must always have the same tag names."""
    if name not in _gauges:
        _gauges[name] = Gauge(name, METRIC_INFO_BY_NAME[name].description, tag_keys=tuple(tags))
    _gauges[name].set(value, tags)


_DEFAULT_ACTOR_OPTIONS: dict[str, Any] = {
    "namespace": RAY_NAMESPACE,
    "lifetime": "detached",
    "max_restarts": 0,  # see `restarter`
    "max_task_retries": 0,
    "num_cpus": 0,
    "max_concurrency": 100_000,
    "enable_task_events": False,  # long polls and wakes would push the users' own tasks out of the dashboard
    "scheduling_strategy": "DEFAULT",  # not within the caller's placement group
}
"""The Ray options of every actor. An actor has a name and outlives its driver, and Ray retries no call.

`max_concurrency` is high because every client has a long poll at the routing actor, and briefly a second call after it
has used a new database. Those calls must leave capacity for all others.
"""


class NamedActorSpec(NamedTuple):
    """The class, name and Ray options of an actor to start. Once started, the actor is restarted after a failure."""

    actor_class: type
    name: str
    options: dict[str, Any]

    def get_or_start(self, *arguments: object) -> Any:
        """Return the handle of the actor with this name, and start that actor first if it does not exist. Blocks."""
        while (handle := find_actor_handle(self.name)) is None:
            options = {**_DEFAULT_ACTOR_OPTIONS, **self.options, "name": self.name}
            recipe = ActorStartRecipe(
                _subclass_with_process_setup(self.actor_class),
                options,
                (actor_process.prepare_actor_process, self.name, *arguments),
            )
            if self.name == ROUTING_ACTOR_NAME:  # it runs the restarter
                handle = restarter.RAY_RESTARTER_BACKEND.create_actor(
                    recipe._replace(options=options | {"max_restarts": -1})
                )
            else:
                handle = restarter.start_restartable_actor(recipe)
            if handle is not None:
                break
        return handle


@cache
def _subclass_with_process_setup(kind: type) -> type:
    """Return a subclass of the actor class `kind` that sets up its process before it initializes itself.

    Its constructor takes a setup function and the actor's name, followed by the arguments of `kind`. The
    function is passed in because other raylite releases unpickle the class too, so the class must not refer
    to raylite's functions. See `compatibility`.
    """
    construct_base = cast("Any", kind).__init__

    def construct(
        self: Any, prepare: Callable[[str, str], None], name: str, *arguments: object, failure: str = ""
    ) -> None:
        prepare(name, failure)
        construct_base(self, *arguments)

    return type(kind.__name__, (kind,), {"__init__": construct})


def options_pinned_to_node(node: str) -> dict[str, Any]:
    """Return actor options that confine an actor to one node."""
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=False)}


_MAX_WORKER_PRESTART_ATTEMPTS = 2
"""The maximum number of dummy tasks that are run to make Ray start an idle worker process."""
_MAX_LOAD_PER_CPU_TO_PRESTART_WORKER = 3
"""The load average per CPU above which no spare Ray worker is started, as that would delay starting actors."""


async def prestart_idle_ray_worker(marker: Path, run_task: Callable[[], Awaitable[bool]]) -> None:
    """Have Ray start a spare worker process on this node, unless another actor does so at the same time. Never raises.

    Ray needs longer to start a process than raylite needs for a failover. When Ray starts a worker for a task, it
    starts a second one, which stays idle until an actor needs a process. Ray does not promise this. Without a spare
    process, a failover only takes longer.

    Args:
        marker: A file that each actor of the node touches when it asks for a spare process.
        run_task: Runs a task on this node in a worker that then exits, and returns whether Ray started that worker.
    """
    if os.getloadavg()[0] > _MAX_LOAD_PER_CPU_TO_PRESTART_WORKER * (os.cpu_count() or 1):
        return
    now = time.time()
    touched = _file_mtime_seconds(marker)
    await asyncio.sleep(max(0.0, touched + SPARE_WORKER_REQUEST_INTERVAL_SECONDS - now))
    if _file_mtime_seconds(marker) != touched:
        return
    try:
        _touch_marker_file(marker)
        for _ in range(_MAX_WORKER_PRESTART_ATTEMPTS):
            if await run_task():  # otherwise the previous spare process ran the task
                return
    except (Error, OSError):
        return


def _touch_marker_file(marker: Path) -> None:
    marker.parent.mkdir(parents=True, exist_ok=True)
    marker.touch()


def _file_mtime_seconds(marker: Path) -> float:
    """Return the file's modification time in seconds since 1970, or 0.0 if it cannot be read."""
    try:
        return marker.stat().st_mtime
    except OSError:
        return 0.0
