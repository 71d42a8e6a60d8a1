"""Calls the actors of the release that an upgrade replaces. They cannot unpickle this release's classes."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec
import ray as _ray
from ray.exceptions import RayError, RayTaskError

from raylite.actors.cluster import ray_actors
from raylite.protocol import limits

ray: Any = _ray  # Ray leaves parts of its API untyped

OLDEST_PROTOCOL: Final = 8
FIRST_STABLE_PROTOCOL: Final = 10
"""Release 0.5.0, from which actors have `describe`, `drain` and `resume`."""
_STOP_SECONDS: Final = 5.0
"""Time after a drain in which the primaries must be stopped. They then serve again, since the command has died."""


class OldActors:
    """Makes the calls that `ActorService` keeps stable. Every method blocks, and skips the actors that are silent."""

    def __init__(self, protocol: int) -> None:
        self._guard = {"protocol": protocol} if protocol > OLDEST_PROTOCOL else {}

    def gateway_options(self, names: Iterable[str]) -> dict[str, object]:
        return {name: one["options"] for name, one in _call(names, lambda one: one.describe.remote()).items()}

    def responding(self, names: Iterable[str]) -> list[str]:
        return [*_call(names, lambda one: one.describe.remote(**self._guard))]

    def drain(self, processes: list[str], seconds: float, *, force: bool) -> list[str]:
        """Return the primaries that are still busy."""
        hold = seconds + _STOP_SECONDS
        found = _call(processes, lambda one: one.drain.remote(seconds, force, hold, **self._guard), hold)
        return [name for busy in found.values() for name in busy]

    def resume(self, processes: list[str]) -> None:
        _call(processes, lambda one: one.resume.remote(**self._guard))


class ActorsWithoutStableCalls(OldActors):
    """Releases 0.3.0 and 0.4.0 run functions instead, which are pickled by value and know their private attributes."""

    def gateway_options(self, names: Iterable[str]) -> dict[str, object]:
        return _run_in(names, lambda actor: msgspec.to_builtins(vars(actor).get("_service", actor).options))

    def responding(self, names: Iterable[str]) -> list[str]:
        return [*_run_in(names, lambda _: None)]

    def drain(self, processes: list[str], seconds: float, *, force: bool) -> list[str]:
        calls = {}
        for process, names in self._resume_after(processes, seconds + _STOP_SECONDS).items():
            handle = ray_actors.find_actor_handle(process)
            for name in names if handle is not None else ():
                calls[name] = (
                    handle.drain_queries.remote(seconds, force, **self._guard)
                    if name == process
                    else handle.call_guest.remote(name, "drain_queries", seconds, force, **self._guard)
                )
        return [name for name, result in _gather(calls, seconds + _STOP_SECONDS).items() if result is False]

    def resume(self, processes: list[str]) -> None:
        self._resume_after(processes, 0.0)

    @staticmethod
    def _resume_after(processes: list[str], seconds: float) -> dict[str, list[str]]:
        """Start a timer in each process, and return its primaries."""

        def primaries(actor: Any) -> list[Any]:
            guests = getattr(actor.service, "guest_supervisor", None)
            while True:
                with contextlib.suppress(RuntimeError):  # the event loop has changed the guests meanwhile
                    services = guests.running_guests() if guests else [actor.service]
                    return [one for one in services if one.name.startswith("primary:")]

        def resume(actor: Any) -> None:
            for parts in map(vars, primaries(actor)):
                vars(parts["_startup_gate"])["_rejects_queries_until"] = 0.0
                if dispatcher := parts.get("_dispatcher") or parts.get("_query_dispatcher"):
                    dispatcher.rejects_queries_until = 0.0

        def resume_later(actor: Any) -> list[str]:
            if hasattr(actor, "drain_expiry"):
                actor.drain_expiry.cancel()
            actor.drain_expiry = threading.Timer(seconds, resume, (actor,))
            actor.drain_expiry.start()
            return [one.name for one in primaries(actor)]

        return _run_in(processes, resume_later)


def _run_in(actors: Iterable[str], function: Callable[[Any], object]) -> dict[str, Any]:
    """Run a function in a thread of each actor. If this release lacks the class, Ray accepts only keyword arguments."""
    return _call(actors, lambda one: one.__ray_call__.remote(fn=function))


def _call(
    actors: Iterable[str], send: Callable[[Any], object], seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS
) -> dict[str, Any]:
    handles = {name: ray_actors.find_actor_handle(name) for name in actors}
    return _gather({name: send(one) for name, one in handles.items() if one is not None}, seconds)


def _gather(calls: dict[str, Any], seconds: float) -> dict[str, Any]:
    """Return the results of the calls that are answered in time. Raise an `Error` if a method has raised."""
    deadline = time.monotonic() + seconds
    found = {}
    for name, call in calls.items():
        try:
            found[name] = ray.get(call, timeout=max(0.0, deadline - time.monotonic()))
        except RayTaskError as error:
            raise ray_actors.to_raylite_error(error, name) from error
        except RayError:
            continue
    return found
