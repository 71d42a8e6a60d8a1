"""Calls the actors of the release that an upgrade replaces. They cannot unpickle this release's classes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any, Final

import ray as _ray
from ray.exceptions import RayError, RayTaskError

from raylite.actors.cluster import ray_actors
from raylite.protocol import limits

ray: Any = _ray  # Ray leaves parts of its API untyped

OLDEST_PROTOCOL: Final = 10
"""Release 0.5.0, from which actors have `describe`, `drain` and `resume`."""
_STOP_SECONDS: Final = 5.0
"""Time after a drain in which the primaries must be stopped. They then serve again, since the command has died."""


class OldActors:
    """Makes the calls that `ActorService` keeps stable. Every method blocks, and skips the actors that are silent."""

    def __init__(self, protocol: int) -> None:
        self._protocol = protocol

    def gateway_options(self, names: Iterable[str]) -> dict[str, object]:
        return {name: one["options"] for name, one in _call(names, lambda one: one.describe.remote()).items()}

    def responding(self, names: Iterable[str]) -> list[str]:
        return [*_call(names, lambda one: one.describe.remote(protocol=self._protocol))]

    def drain(self, processes: list[str], seconds: float, *, force: bool) -> list[str]:
        """Return the primaries that are still busy."""
        hold = seconds + _STOP_SECONDS
        found = _call(
            processes, lambda one: one.drain.remote(seconds, force, hold, protocol=self._protocol), hold
        )
        return [name for busy in found.values() for name in busy]

    def resume(self, processes: list[str]) -> None:
        _call(processes, lambda one: one.resume.remote(protocol=self._protocol))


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
