"""Runs a program's routing policy, so that no mistake in it can fail a query or stop a client."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final, cast

import cloudpickle
import msgspec

from raylite.policies.routing import Candidate, Nearest, RoutingPolicy

RANK_SECONDS: Final = 2.0
"""How long a client waits for `rank`. The caller may be the event loop, which all of the client's queries need."""
_MAX_RANKED_CANDIDATES: Final = 1000
"""How much of a policy's result is read. The result may be an endless iterator."""
_MAX_PROBLEM_CHARACTERS: Final = 300


class CustomPolicy:
    """A `RoutingPolicy` that uses a program's pickled policy, and the default wherever that one fails.

    Unpickling is safe: the policy comes from a driver of this cluster, which can already run any Ray task.

    Args:
        pickled: The program's policy.
        default: The system's default policy.
        on_failure: Called with a description of the policy's first failure, on any thread.

    Attributes:
        name: The name of the policy's class, or "" if the policy cannot be loaded.
    """

    name = ""
    _policy: RoutingPolicy | None = None
    _has_failed = False

    def __init__(self, pickled: bytes, default: Nearest, on_failure: Callable[[str], object]) -> None:
        self._default = default
        self._on_failure = on_failure
        self._turn = threading.Lock()  # a `rank` that reads in a session must not start threads without end
        try:
            self._policy = cast("RoutingPolicy", cloudpickle.loads(pickled))
        except (Exception, SystemExit) as error:  # noqa: BLE001 - whatever its own code raises
            self._report("it cannot be loaded", error)
        else:
            self.name = type(self._policy).__name__

    def rank(self, caller_region: str, candidates: Sequence[Candidate]) -> list[Candidate]:
        """Give the policy all candidates in the default order, each with a time, and return those that it chooses."""
        default = self._default.rank(caller_region, candidates)
        if (policy := self._policy) is None:
            return default
        left_out = sorted(
            (one for one in candidates if one not in default),
            key=lambda one: self._default.time_ms(caller_region, one),
        )
        offered = {one.actor: self._with_time(caller_region, one) for one in (*default, *left_out)}
        results: list[list[Candidate]] = []

        def run() -> None:
            try:
                with self._turn:
                    ranked = policy.rank(caller_region, tuple(offered.values()))
                    actors = dict.fromkeys(one.actor for one in islice(ranked, _MAX_RANKED_CANDIDATES))
                results.append([offered[actor] for actor in actors if actor in offered])
            except BaseException as error:  # noqa: BLE001 - whatever its own code raises
                self._report("`rank` raised an exception or returned no list of candidates", error)

        thread = threading.Thread(target=run, name="raylite-routing-policy", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            self._report("it cannot be run", error)
            return default
        thread.join(RANK_SECONDS)
        if thread.is_alive() and not results:
            self._policy = None
            self._report(
                "this process has stopped using it", TimeoutError(f"`rank` took over {RANK_SECONDS:g} s")
            )
        return results[0] if results else default

    def _with_time(self, caller_region: str, candidate: Candidate) -> Candidate:
        if candidate.round_trip_ms is not None:
            return candidate
        # A policy that tests the time's truth would take 0 for an unknown time, and avoid the caller's own region.
        estimate_ms = max(0.1, self._default.time_ms(caller_region, candidate))
        return msgspec.structs.replace(candidate, round_trip_ms=estimate_ms, estimated=True)

    def _report(self, what: str, error: BaseException) -> None:
        if not self._has_failed:
            self._has_failed = True
            cause = traceback.format_exception_only(error)[-1].strip()
            self._on_failure(f"{what} ({cause[:_MAX_PROBLEM_CHARACTERS]})")
