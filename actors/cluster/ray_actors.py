"""Ray's own calls of actors, found by their names, with deadlines and raylite's errors; and the options of every actor.

`keep_spare` has a process at hand on a node for the next actor: to start one takes Ray longer than to take over takes
raylite. A worker that Ray starts for a task comes with another one, which stays idle until an actor needs a process.
That is how Ray is built, not what it promises: without a spare process everything works, and takes longer.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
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
from raylite.actors.cluster.head import asked as asked  # noqa: PLC0414 - most callers also start or find actors
from raylite.actors.cluster.restarter import Recipe
from raylite.actors.ports.rpc import NOT_RUNNING, actor_in_words
from raylite.actors.stream.codec import Payload, decode_payload, encode_payload
from raylite.policies import limits
from raylite.policies.errors import Error, NoReply, Unreachable
from raylite.policies.limits import SPARE_PROCESS_SECONDS
from raylite.policies.metrics import METRICS
from raylite.policies.system import NAMESPACE, ROUTING

ray: Any = _ray  # Ray leaves parts of its API untyped


def find(actor: str) -> Any:
    """The actor of this name, None if there is none."""
    try:
        return ray.get_actor(actor, namespace=NAMESPACE)
    except ValueError:
        return None


def named(prefix: str) -> list[str]:
    """The names of all actors that begin so, in order."""
    found: list[dict[str, str]] = ray.util.list_named_actors(all_namespaces=True)
    names = [one["name"] for one in found if one["namespace"] == NAMESPACE]
    return sorted(name for name in names if name.startswith(prefix))


def named_or_restarting(prefix: str) -> list[str]:
    """As `named`, with the dead actors that may be restarted. Use it to find the actors that must be stopped."""
    return sorted({*restarter.with_recipe(prefix), *named(prefix)})


def kill(handle: Any) -> None:
    """Ends this very process of an actor for good; its name is free then."""
    ray.kill(handle, no_restart=True)


def kill_named(actor: str) -> None:
    """As `kill`, whatever process has the name now, if one has."""
    restarter.cancel(actor)
    handle = find(actor)
    if handle is not None:
        kill(handle)


def wait_for(calls: Sequence[Any], what: str) -> list[Any]:
    """The results of these calls; raises `Unreachable` if they take longer than an actor's start may."""
    try:
        return list(ray.get(list(calls), timeout=limits.PROCESS_START_SECONDS))
    except GetTimeoutError as error:
        advice = "Check the nodes with `ray status`, then try again."
        raise Unreachable(
            what, f"no response within {limits.PROCESS_START_SECONDS:g} s of starting", advice
        ) from error
    except RayError as error:
        raise cause_of(error, what) from error


def answered(calls: Sequence[Any]) -> list[Any]:
    """The results of those calls that are answered before an actor's start takes too long; raises nothing."""
    done, _ = ray.wait(list(calls), num_returns=len(calls), timeout=limits.PROCESS_START_SECONDS)
    found: list[Any] = []
    for one in done:
        with contextlib.suppress(RayError):
            found.append(ray.get(one))
    return found


async def send(actor: str, payload: Payload, seconds: float) -> Payload | None:
    """Send a request as a Ray call. Raise `Unreachable` if it was not sent, or `NoReply` if it may have been."""
    if (handle := handle_cache.cache.get(actor)) is None:
        try:
            async with asyncio.timeout(seconds):
                handle = await asked(find, actor)
        except TimeoutError as error:
            reason = f"Ray did not find the actor within {seconds:.1f} s"
            raise Unreachable(actor_in_words(actor), reason) from error
        if handle is None:
            raise Unreachable(actor_in_words(actor), NOT_RUNNING)
        handle_cache.cache.put(actor, handle)
    try:
        async with asyncio.timeout(seconds):
            answer: bytes = await handle.ask.remote(encode_payload(payload))
    except TimeoutError as error:
        raise NoReply(actor, f"no response within {seconds:.1f} s") from error
    except RayError as error:
        raise NoReply(actor, f"the call to the actor failed in Ray ({type(error).__name__})") from error
    return decode_payload(answer) if answer else None


def cause_of(error: RayError, actor: str) -> Error:
    """What an actor's method raised, `Unreachable` if it is none of raylite's errors."""
    cause = getattr(error, "cause", None)
    if isinstance(cause, Error):
        return cause
    return Unreachable(actor_in_words(actor), f"the call failed: {str(error).splitlines()[-1]}")


_gauges: dict[str, Any] = {}


def set_gauge(name: str, value: float, tags: dict[str, str]) -> None:
    """What a metric is now, which Ray exports as `ray_NAME`; always with the same tags."""
    if name not in _gauges:
        _gauges[name] = Gauge(name, METRICS[name].meaning, tag_keys=tuple(tags))
    _gauges[name].set(value, tags)


_OPTIONS: dict[str, Any] = {
    "namespace": NAMESPACE,
    "lifetime": "detached",
    "max_restarts": 0,  # see `restarter`
    "max_task_retries": 0,
    "num_cpus": 0,
    "max_concurrency": 100_000,
    "enable_task_events": False,  # long polls and wakes would push the users' own tasks out of the dashboard
    "scheduling_strategy": "DEFAULT",  # not within the placement group of whoever starts it
}
"""Every actor is found by name and outlives its driver. Ray repeats no call.

Each process of the cluster has a call that waits at the routing actor, and one more for a while after it has used a new
database: those must leave places for all others.
"""


class NamedActor(NamedTuple):
    """An actor that may not have been started yet."""

    kind: type
    name: str
    options: dict[str, Any]

    def remote(self, *arguments: object) -> Any:
        """Return the handle of the actor that has the name. Start the actor if there is none. Blocks."""
        while (handle := find(self.name)) is None:
            options = {**_OPTIONS, **self.options, "name": self.name}
            recipe = Recipe(_prepared(self.kind), options, (actor_process.prepare, self.name, *arguments))
            if self.name == ROUTING:  # it runs the restarter
                handle = restarter.RAY.create(recipe._replace(options=options | {"max_restarts": -1}))
            else:
                handle = restarter.start(recipe)
            if handle is not None:
                break
        return handle


@cache
def _prepared(kind: type) -> type:
    """Return a subclass whose constructor first calls a function with the actor's name.

    The function is an argument, because other releases load the class too. See `compatibility`.
    """
    construct_base = cast("Any", kind).__init__

    def construct(self: Any, prepare: Callable[[str], None], name: str, *arguments: object) -> None:
        prepare(name)
        construct_base(self, *arguments)

    return type(kind.__name__, (kind,), {"__init__": construct})


@cache
def forwarder(service: type) -> type:
    """Return an actor class that constructs a service and forwards its public coroutine methods.

    Ray wraps every method of an actor's class for tracing, also those that the service calls itself for each message.
    """

    def construct(self: Any, *arguments: object) -> None:
        self.service = service(*arguments)

    def describe(self: Any) -> str:
        return repr(self.service)

    def forwarding(name: str) -> Callable[..., Awaitable[object]]:
        async def forward(self: Any, *arguments: object) -> object:
            return await getattr(self.service, name)(*arguments)

        forward.__name__ = name
        return forward

    names = [name for name, _ in inspect.getmembers(service, inspect.iscoroutinefunction)]
    methods = {name: forwarding(name) for name in names if not name.startswith("_")}
    return type(service.__name__, (), {"__init__": construct, "__repr__": describe, **methods})


def on_node(node: str) -> dict[str, Any]:
    """On that node, and on no other."""
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=False)}


_ATTEMPTS = 2
_BUSY_LOAD = 3
"""Load average per CPU above which a spare process would only delay the actors that callers wait for."""


async def keep_spare(mark: Path, run_task: Callable[[], Awaitable[bool]]) -> None:
    """Has Ray start a spare process on this node, unless another actor of it does at the same time. Does not raise.

    mark: a file that all actors of the node touch here; run_task: runs a task on it in a worker that ends with it, and
    says whether that was started for it.
    """
    if os.getloadavg()[0] > _BUSY_LOAD * (os.cpu_count() or 1):
        return
    asked = time.time()
    touched = _touched(mark)
    await asyncio.sleep(max(0.0, touched + SPARE_PROCESS_SECONDS - asked))
    if _touched(mark) != touched:
        return
    try:
        _touch(mark)
        for _ in range(_ATTEMPTS):
            if await run_task():  # else the spare one that there was ran it
                return
    except (Error, OSError):
        return


def _touch(mark: Path) -> None:
    mark.parent.mkdir(parents=True, exist_ok=True)
    mark.touch()


def _touched(mark: Path) -> float:
    """When, seconds since 1970; 0.0 if never, as far as one can see."""
    try:
        return mark.stat().st_mtime
    except OSError:
        return 0.0
