"""Makes requests to Ray's head node without blocking an event loop (docs/operations/head-node.md).

While the head is down, Ray blocks a request until the head returns, and nothing can cancel the thread that waits.
A process therefore stops making new requests once it has found the head down.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, Final, TypeVar

import ray as _ray
from ray.exceptions import RayError

from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.system import RAY_NAMESPACE
from raylite.runtime.platform.executor import run_in_daemon_thread

ray: Any = _ray  # Ray leaves parts of its API untyped

ResultT = TypeVar("ResultT")
_HEAD_DOWN_ADVICE: Final = "Check that Ray's head node is running, then try again."


class HeadNodeMonitor:
    """Detects that Ray's head node is slow or down. It probes only after a slow request. Any thread may use it.

    Args:
        probe: Blocks until the head responds.
        clock: Returns monotonic seconds.
    """

    def __init__(self, probe: Callable[[], object], clock: Callable[[], float] = time.monotonic) -> None:
        self._probe = probe
        self._clock = clock
        self._lock = threading.Lock()
        self._probe_started_at: float | None = None

    @property
    def unresponsive_seconds(self) -> float:
        """The seconds for which the head node has left the current probe unanswered, or 0 if no probe is running."""
        probed_at = self._probe_started_at
        return 0.0 if probed_at is None else self._clock() - probed_at

    @property
    def is_slow(self) -> bool:
        """Whether the head node is so slow that callers should avoid it if they can."""
        return self.unresponsive_seconds >= limits.RAY_HEAD_SLOW_THRESHOLD_SECONDS

    @contextlib.contextmanager
    def probe_if_request_is_slow(self) -> Generator[None]:
        """Time the request to Ray's head node inside the `with` block, and probe the head if the request is slow.

        Raise `Unreachable` at once if the head is known to be down.
        """
        if (seconds := self.unresponsive_seconds) >= limits.RAY_HEAD_DOWN_THRESHOLD_SECONDS:
            raise Unreachable(
                "Ray", f"the head node has not responded for {seconds:.0f} s", _HEAD_DOWN_ADVICE
            )
        timer = asyncio.get_running_loop().call_later(
            limits.RAY_HEAD_SLOW_THRESHOLD_SECONDS, self.start_probe
        )
        try:
            yield
        finally:
            timer.cancel()

    def start_probe(self) -> None:
        """Start a probe of the head node on a thread, unless one is in progress."""
        with self._lock:
            if self._probe_started_at is None:
                threading.Thread(target=self._run_probe, name="raylite-head", daemon=True).start()
                self._probe_started_at = self._clock()

    def _run_probe(self) -> None:
        try:
            self._probe()
        finally:
            with self._lock:
                self._probe_started_at = None


def probe_head() -> None:
    """Block until the head node responds to the lookup of an unused actor name. Only a timeout is retried."""
    while ray.is_initialized():
        try:
            ray.get_actor("probe of the head", namespace=RAY_NAMESPACE)
        except TimeoutError:
            continue
        except (ValueError, RayError, RuntimeError):
            pass
        return


head_monitor: Final = HeadNodeMonitor(probe_head)


async def run_head_request(work: Callable[..., ResultT], *arguments: object) -> ResultT:
    """Call a blocking function that contacts Ray's head node on a thread, and return its result.

    Raise `Unreachable` if the head does not respond.
    """
    try:
        with head_monitor.probe_if_request_is_slow():
            async with asyncio.timeout(limits.ACTOR_START_TIMEOUT_SECONDS):
                return await run_in_daemon_thread(partial(work, *arguments))
    except TimeoutError as error:
        raise Unreachable("Ray", "a request to the cluster timed out", _HEAD_DOWN_ADVICE) from error
    except (RayError, RuntimeError) as error:
        reason = f"a request to the cluster failed with {type(error).__name__}: {error}".removesuffix(": ")
        raise Unreachable("Ray", reason, _HEAD_DOWN_ADVICE) from error
