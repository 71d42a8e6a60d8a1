"""Finds and calls the actors of a system by name. Each kind of cluster supplies its own `ActorMethodCaller`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.hosting import is_primary_or_replica
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.routes import MAX_CACHED_ROUTES_PER_CLIENT
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.actors import CommonActorMethods, RoutingActorMethods
from raylite.runtime.ports.registry import (
    LocateProcesses,
    RegistryClient,
    ReportMissingPrimary,
    ReportSilentPrimaries,
)
from raylite.runtime.ports.rpc import (
    ActorMethodCaller,
    actor_display_name,
    is_actor_not_running_error,
    make_actor_proxy,
    route_calls_through_process,
)
from raylite.runtime.ports.standby import StandbyLink
from raylite.runtime.stream.handshake import Endpoint

ResultT = TypeVar("ResultT")

_MAX_CACHED_ACTOR_LOCATIONS: Final = MAX_CACHED_ROUTES_PER_CLIENT
"""The number of primaries and replicas whose locations a process caches."""
_HOST_LOOKUP_BATCH_SECONDS: Final = 0.1
"""Pause between two requests that ask the registry for actors' hosts. Lookups made meanwhile share a request."""
_MAX_ROUND_TRIP_SECONDS: Final = 0.5
"""More than any round trip between regions. A slower response has waited for something else, such as a start."""
_HEDGE_AFTER_ROUND_TRIPS: Final = 1.5


class PeerActorClient:
    """Finds and calls a system's actors by name.

    A primary or replica is called through the process that runs it.

    Args:
        call_process: Calls a method of an actor that has its own process.
        is_lookup_slow: Returns whether the cluster would be slow to find an actor by name. The routing
            actor is then asked for that actor's endpoint.
    """

    def __init__(
        self, call_process: ActorMethodCaller, is_lookup_slow: Callable[[str], bool] = lambda _: False
    ) -> None:
        self.call_top_level_actor = call_process
        self.standby = StandbyLink(call_process)
        self._should_look_up = is_lookup_slow
        self._process_by_actor: BoundedStringKeyCache[str] = BoundedStringKeyCache(
            _MAX_CACHED_ACTOR_LOCATIONS
        )
        self._next_guess_at: BoundedStringKeyCache[float] = BoundedStringKeyCache(_MAX_CACHED_ACTOR_LOCATIONS)
        self._round_trip_seconds: BoundedStringKeyCache[float] = BoundedStringKeyCache(
            _MAX_CACHED_ACTOR_LOCATIONS
        )
        self._actors_to_look_up: dict[str, None] = {}
        self._lookup_batch_task: asyncio.Task[None] | None = None
        self._lookup_lock = asyncio.Lock()
        self._last_lookup_at = -_HOST_LOOKUP_BATCH_SECONDS

    async def call(
        self,
        actor: str,
        method: str,
        /,
        *arguments: object,
        seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS,
    ) -> Any:
        """Call a method of the named actor, in the process that runs it.

        The registry is asked for the location only if a primary or replica has moved.
        """
        if actor in (REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME):
            return await self.standby.call(actor, method, *arguments, seconds=seconds)
        return await self._call_where_it_runs(
            actor, lambda call: call(actor, method, *arguments, seconds=seconds), seconds
        )

    async def _call_where_it_runs(
        self, actor: str, request: Callable[[ActorMethodCaller], Awaitable[ResultT]], seconds: float
    ) -> ResultT:
        """Make a request at the actor's last known location. If it is not there, ask the registry once."""
        cached = self.cached_process_of(actor)
        try:
            return await request(route_calls_through_process(self.call_top_level_actor, cached))
        except Unreachable as error:
            if not (is_primary_or_replica(actor) and is_actor_not_running_error(error)):
                raise
            try:
                (process,) = await self.registry.perform(
                    LocateProcesses((actor,)), min(seconds, limits.LIVENESS_CHECK_TIMEOUT_SECONDS)
                )
            except Unreachable:
                raise error from None
            if process == cached:
                raise
        self.cache_process_of(actor, process)
        return await request(route_calls_through_process(self.call_top_level_actor, process))

    # The processes of guests

    def cache_process_of(self, actor: str, process: str) -> None:
        """Cache which process runs a primary or replica."""
        self._process_by_actor.put(actor, process)

    def cached_process_of(self, actor: str) -> str:
        """Return the process that is last known to run an actor. The first guess is a process of the actor's name."""
        return self._process_by_actor.get(actor, actor)

    async def locate_actor_process(self, actor: str, *, refresh: bool) -> str:
        """Return the name of the process that runs a primary or replica.

        Without `refresh`, or if the registry does not respond, the result is the last known location. Use this
        method on one event loop only.

        Lookups share calls to the registry. Hundreds of replicas lose their primaries together when a host
        actor dies, and a call for each would starve the registry.

        Raises:
            Unreachable: The registry does not respond, and neither this process nor the standby knows a location.
        """
        if refresh or actor not in self._process_by_actor:
            self._actors_to_look_up[actor] = None
            if self._lookup_batch_task is None:
                self._lookup_batch_task = asyncio.create_task(self._run_host_lookup_batch())
            await asyncio.wait([self._lookup_batch_task], timeout=limits.LIVENESS_CHECK_TIMEOUT_SECONDS)
        if actor not in self._process_by_actor and actor not in self.standby.notice.endpoints:
            raise Unreachable(actor, "the registry has not said yet where the actor runs")
        return self.cached_process_of(actor)

    async def _run_host_lookup_batch(self) -> None:
        """Ask where all waiting actors run. The request outlasts its callers, so a late response counts."""
        async with self._lookup_lock:
            await asyncio.sleep(self._last_lookup_at + _HOST_LOOKUP_BATCH_SECONDS - boottime())
            actors = tuple(self._actors_to_look_up)
            self._actors_to_look_up = {}
            self._lookup_batch_task = None
            with contextlib.suppress(Error):  # the last known locations stay
                processes = await self.registry.perform(LocateProcesses(actors))
                for actor, process in zip(actors, processes, strict=True):
                    self.cache_process_of(actor, process)
            self._last_lookup_at = boottime()

    # Endpoints

    async def endpoint(self, actor: str) -> Endpoint:
        """Return the named actor's current endpoint, or raise `Unreachable`.

        A call that is sent before Ray has noticed the death of an actor's process fails only a second or two later,
        when the next process may be listening already. This method therefore sends further calls meanwhile, each
        after the actor's measured round trip has passed. The registry and the routing actor, which all processes share,
        get only one call.

        Without Ray's head, a first call to an actor is impossible. If the actor does not respond at once, the result
        is therefore the endpoint that the standby last saw. That may be stale, so a prompt retry waits for the actor.
        """
        known = self.standby.notice.endpoints.get(actor)
        if known is None or boottime() < self._next_guess_at.get(actor, 0.0):
            return await self._look_up_endpoint(actor)
        with contextlib.suppress(TimeoutError, Unreachable):
            async with asyncio.timeout(self._hedge_seconds(actor, unmeasured=0.0)):
                return await self.ask_actor_for_endpoint(actor)
        self._next_guess_at.put(actor, boottime() + 2 * limits.CONNECT_TIMEOUT_SECONDS)
        return known

    async def _look_up_endpoint(self, actor: str) -> Endpoint:
        if self._should_look_up(actor):  # the routing actor has called every primary, replica and host
            return await make_actor_proxy(
                RoutingActorMethods, self.call, ROUTING_ACTOR_NAME, limits.CONNECT_TIMEOUT_SECONDS
            ).look_up_actor_endpoint(actor)
        if actor in (REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME):
            return await self.ask_actor_for_endpoint(actor)
        pause = self._hedge_seconds(actor, unmeasured=_MAX_ROUND_TRIP_SECONDS)
        return await self._call_where_it_runs(
            actor,
            lambda call: run_hedged_actor_lookup(partial(self._ask_and_measure, call, actor), actor, pause),
            limits.CONNECT_TIMEOUT_SECONDS,
        )

    def _hedge_seconds(self, actor: str, *, unmeasured: float) -> float:
        """Return the time after which an actor's response is overdue."""
        round_trip = self._round_trip_seconds.get(actor, unmeasured)
        return max(limits.ACTOR_LOOKUP_RETRY_SECONDS, _HEDGE_AFTER_ROUND_TRIPS * round_trip)

    async def _ask_and_measure(self, call: ActorMethodCaller, actor: str) -> Endpoint:
        began = boottime()
        found = await make_actor_proxy(
            CommonActorMethods, call, actor, limits.CONNECT_TIMEOUT_SECONDS
        ).endpoint()
        if (seconds := boottime() - began) > _MAX_ROUND_TRIP_SECONDS:
            seconds = self._round_trip_seconds.get(actor, 0.0)
        self._round_trip_seconds.put(actor, seconds)
        return found

    async def ask_actor_for_endpoint(self, actor: str) -> Endpoint:
        """Ask an actor once for its network endpoint. Raises `Unreachable` if it does not respond."""
        return await self._ask_and_measure(self.call, actor)

    # The registry

    @property
    def registry(self) -> RegistryClient:
        """The client of the registry, or of the standby in its place."""
        return RegistryClient(self.call)

    async def report_primary_missing(self, database: str) -> None:
        """Tell the registry that the database's primary is unreachable. Never raises."""
        with contextlib.suppress(Error):
            await self.registry.perform(ReportMissingPrimary(database))

    async def report_unresponsive_primaries(self, database_ids: Sequence[str]) -> Sequence[str]:
        """Tell the registry which databases have unresponsive primaries. Never raises.

        Return the reported database ids that the registry does not know.
        """
        try:
            return await self.registry.perform(ReportSilentPrimaries(tuple(database_ids)))
        except Error:
            return ()


async def run_hedged_actor_lookup(
    attempt: Callable[[], Coroutine[object, object, ResultT]], actor: str, pause_seconds: float
) -> ResultT:
    """Start an actor lookup every `pause_seconds`, and return the first successful result.

    If all attempts that were started have failed, raise the last one's error. Raise `Unreachable` at the deadline.
    """
    running: set[asyncio.Task[ResultT]] = set()
    try:
        async with asyncio.timeout(limits.CONNECT_TIMEOUT_SECONDS):
            done: set[asyncio.Task[ResultT]] = set()
            while True:
                if not done:  # without Ray's head, a further attempt can fail at once
                    running.add(asyncio.create_task(attempt()))
                done, running = await asyncio.wait(
                    running, timeout=pause_seconds, return_when=asyncio.FIRST_COMPLETED
                )
                succeeded = [one for one in done if one.exception() is None]
                if succeeded or (done and not running):
                    return (succeeded or list(done))[0].result()
    except TimeoutError as error:
        reason = f"the actor did not report its network address within {limits.CONNECT_TIMEOUT_SECONDS:g} s"
        raise Unreachable(actor_display_name(actor), reason) from error
    finally:
        for one in running:
            one.cancel()
