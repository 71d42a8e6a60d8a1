"""The first worker's supervision of the others."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager, closing, suppress
from typing import Final

from starlette.types import ASGIApp

from raylite.gateway.server import WorkerHooks
from raylite.gateway.workers.links import Address, Link
from raylite.gateway.workers.ownership import FIRST_WORKER
from raylite.gateway.workers.relay import Relay
from raylite.gateway.workers.worker import Phase, Worker
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.system import Settings
from raylite.runtime.platform import log
from raylite.runtime.platform.tasks import cancel_and_wait

SILENCE_SECONDS: Final = 30.0
"""The time without a heartbeat after which a worker is replaced."""
RESTART_INTERVAL_SECONDS: Final = 5.0
"""The shortest time between two starts of one worker."""
_CLOSE_SECONDS: Final = 2.0


class Supervisor:
    """Keeps the other workers running, and in the same phase as the first.

    No worker takes over for a missing one, because the state that it built up would be lost when that one returns.

    Args:
        options: The gateway's options.
        settings: The cluster's settings.
        run_in_process: Runs a worker in a new process, and kills that process when it ends or is cancelled.
    """

    def __init__(
        self,
        options: GatewayOptions,
        settings: Settings,
        run_in_process: Callable[[Worker], Coroutine[object, object, None]],
    ) -> None:
        self._options = options
        self._settings = settings
        self._run_in_process = run_in_process
        self._addresses = tuple(Address() for _ in range(options.worker_count))
        self._phase = Phase.STARTING
        self._links: dict[int, Link] = {}
        self._drained: set[int] = set()
        self._failures: dict[int, str] = {}
        self._changed = asyncio.Event()
        self._relay = Relay(FIRST_WORKER, self._addresses, options, self._are_all_running)
        self.hooks = WorkerHooks(FIRST_WORKER, self._relay, self._relay.count_request, self._joined)

    @property
    def problems(self) -> tuple[str, ...]:
        """A message for each worker that has failed and has not yet returned."""
        return tuple(
            f"{one}. Its databases get status 503 at this gateway until it has restarted, which needs Ray's head node."
            for one in self._failures.values()
        )

    def advance(self, phase: Phase) -> None:
        """Move all other workers to a phase, unless they are past it."""
        self._phase = max(self._phase, phase)
        for link in self._links.values():
            link.post({"phase": self._phase})

    def _are_all_running(self) -> bool:
        return len(self._links) == self._options.worker_count - 1

    @asynccontextmanager
    async def _joined(self, application: ASGIApp, bound: socket.socket) -> AsyncGenerator[None]:
        bound.setblocking(False)  # or `dup` would make it block, in all processes
        async with self._relay.serving(application):
            others = range(1, self._options.worker_count)
            tasks = [asyncio.create_task(self._keep_running(one, bound)) for one in others]
            try:
                await self._wait_until(lambda: self._failures or self._are_all_running())
                if self._failures:
                    raise OSError(min(self._failures.values()))
                self.advance(Phase.SERVING)
                yield
                # A request on any worker's connection may still need any other worker.
                with suppress(TimeoutError):
                    async with asyncio.timeout(limits.GATEWAY_DRAIN_SECONDS):
                        await self._wait_until(lambda: self._drained >= self._links.keys())
                self.advance(Phase.CLOSING)
                await asyncio.wait(tasks, timeout=_CLOSE_SECONDS)  # they roll back their transactions
            finally:
                await cancel_and_wait(*tasks)
                self._failures.clear()

    async def _wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    async def _keep_running(self, index: int, bound: socket.socket) -> None:
        clock = asyncio.get_running_loop().time
        while self._phase < Phase.DRAINING:
            next_start_at = clock() + RESTART_INTERVAL_SECONDS
            reason = await self._run_once(index, bound)
            if self._phase is Phase.CLOSING:
                return
            self._failures[index] = f"worker {index + 1} of {self._options.worker_count} failed: {reason}"
            self._changed.set()
            log.write_log_event(log.LogEvent("problem", self._failures[index]))
            await asyncio.sleep(next_start_at - clock())

    async def _run_once(self, index: int, bound: socket.socket) -> str:
        """Run one process, and return why it ended."""
        worker = Worker(index, self._addresses, Address(), self._options, self._settings)
        # The first task listens before the second starts the process.
        tasks = [
            asyncio.create_task(one) for one in (self._watch(worker, bound), self._run_in_process(worker))
        ]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_and_wait(*tasks)
        match done.pop().exception():
            case None | ConnectionResetError():
                return "its process ended"
            case TimeoutError():
                return "its process did not respond"
            case error:
                return error.summary if isinstance(error, Error) else str(error)

    async def _watch(self, worker: Worker, bound: socket.socket) -> None:
        index = worker.index
        async with asyncio.timeout(limits.ACTOR_START_TIMEOUT_SECONDS) as deadline:
            with worker.supervisor.listen() as listener:
                link = await worker.supervisor.give_socket(listener, bound)
            with closing(link):
                try:
                    await link.receive()
                    self._links[index] = link
                    self._failures.pop(index, None)
                    link.post({"phase": self._phase})
                    while True:
                        self._changed.set()
                        deadline.reschedule(asyncio.get_running_loop().time() + SILENCE_SECONDS)
                        if (await link.receive())["type"] == "drained":
                            self._drained.add(index)
                finally:
                    self._links.pop(index, None)
