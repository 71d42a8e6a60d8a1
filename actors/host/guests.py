"""Starts and stops a host's guests as the registry's assignments say (docs/internals/hosts.md).

A host never restarts a guest by itself. The guest may have ended because its database runs elsewhere now, and a restart
would then fence the rightful primary. The host asks for a complete list of its guests instead.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final

from raylite.actors.host.guest import Guest, GuestService, GuestState
from raylite.actors.hosting import ProcessContext
from raylite.actors.platform import log, machine
from raylite.actors.platform.machine import boottime
from raylite.actors.service.service import Service
from raylite.policies import limits
from raylite.policies.backoff import Backoff
from raylite.policies.errors import Error, Unreachable
from raylite.policies.hosting import Assignments, GuestConfig, guest_name, registry_epoch_of

MAX_ON_DEMAND_OPENS: Final = 16
"""The most guests that a restarted host opens at a time for waiting clients."""
MAX_BACKGROUND_OPENS: Final = 2
"""The most guests that a restarted host opens at a time while no client waits for them.

They are opened without a client because cold storage may lack their last writes.
"""
OPEN_WAIT_SECONDS: Final = 2.0
"""Time after which a guest that is still opening no longer counts toward the limit on concurrent opens.

Otherwise a guest that cannot open, for example without a quorum, would delay the others.
"""
REMEMBERED_CLOSES: Final = 4096
"""The number of closed guests whose assignment versions are kept, so that a delayed message cannot open them again."""
RESTART_BACKOFF: Final = Backoff(0.05, 10.0)
"""The delay before a host asks to restart a guest that has failed."""
BACKOFF_RESET_SECONDS: Final = 60.0
"""Run time after which a guest's earlier failures no longer lengthen its restart delay."""


class GuestSupervisor:
    """Starts and stops the guests of one host. Call all methods on the event loop.

    Invariant: at most one service of each name is open, because SQLite shares the locks of a file within a process.

    Attributes:
        sync_request: The number of the host's open request for a complete list of its guests, or 0.
        stuck: The names of the guests that cannot stop, because a thread still uses their files.
        closed: The number of guests that have stopped.
    """

    def __init__(self, host: Service, hosting: ProcessContext, needs_registry: Callable[[], None]) -> None:
        self._host, self._hosting, self._notify_registry = host, hosting, needs_registry
        self._assigned_guests: dict[str, Guest] = {}
        self._stopping: dict[str, Guest] = {}
        self._closed_guest_versions: OrderedDict[str, int] = OrderedDict()
        self._obsolete_assignment_version = 0
        self._on_demand_queue: dict[Guest, None] = {}
        self._background_queue: dict[Guest, None] = {}
        self._opening_guests: set[Guest] = set()
        self._restart_requests: dict[Guest, int] = {}
        self._stop_tasks: set[asyncio.Task[None]] = set()
        self._requests = self.sync_request = 1
        self.stuck: dict[str, None] = {}
        self.closed = 0

    def __len__(self) -> int:
        return len(self._assigned_guests)

    def running(self) -> Iterator[GuestService]:
        """Yield the `Primary` or `Replica` object of each running guest."""
        for guest in [*self._assigned_guests.values()]:
            if guest.state is GuestState.RUNNING and guest.service is not None:
                yield guest.service

    def find(self, name: str) -> GuestService | None:
        """Return the named primary or replica if it is running. If it is queued to start, give it priority."""
        guest = self._assigned_guests.get(name)
        if guest is not None and guest.state is GuestState.WAITING:
            self._background_queue.pop(guest, None)
            self._on_demand_queue[guest] = None
            self._start_waiting_guests()
        return guest.service if guest is not None and guest.state is GuestState.RUNNING else None

    async def wait_for(self, name: str) -> GuestService | None:
        """Return the named primary or replica, or None. Wait up to `CALL_SECONDS` if it has not started yet."""
        guest = self._assigned_guests.get(name)
        if self.find(name) is None and guest is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.CALL_SECONDS):
                    await guest.wait_ended_event.wait()
        return self.find(name)

    # Assignments

    async def assign(self, change: Assignments) -> None:
        """Apply the registry's assignments, and wait for closed guests to stop. Raise `Unreachable` if one is stuck."""
        if change.version > self._obsolete_assignment_version:
            self._apply(change)
        elif not change.complete:  # the change may be missing here if only its record was dropped
            self._request_sync()
        for name in change.close:
            if (guest := self._stopping.get(name)) is not None:
                try:
                    await asyncio.wait_for(guest.stopped.wait(), limits.STUCK_SECONDS)
                except TimeoutError:
                    raise Unreachable(name, "a statement of the database cannot be stopped") from None

    def _apply(self, change: Assignments) -> None:
        wanted = {guest_name(config): config for config in change.open}
        unwanted = [name for name in self._assigned_guests if name not in wanted] if change.complete else ()
        for name in (*change.close, *unwanted):
            if self._is_newer_assignment(name, change.version):
                self._close(name, change.version)
        for name, config in wanted.items():
            if self._is_newer_assignment(name, change.version):
                self._open(name, config, change)
        if change.complete:
            self._obsolete_assignment_version = change.version
            if change.sync_request == self.sync_request:
                self.sync_request = 0
        self._start_waiting_guests()

    def _is_newer_assignment(self, name: str, version: int) -> bool:
        guest = self._assigned_guests.get(name)
        return version > (self._closed_guest_versions.get(name, 0) if guest is None else guest.version)

    def _close(self, name: str, version: int) -> None:
        if (guest := self._assigned_guests.pop(name, None)) is not None:
            self._stop(guest)
        self._closed_guest_versions[name] = version
        self._closed_guest_versions.move_to_end(name)
        if len(self._closed_guest_versions) > REMEMBERED_CLOSES:
            self._obsolete_assignment_version = max(
                self._obsolete_assignment_version, self._closed_guest_versions.popitem(last=False)[1]
            )

    def _open(self, name: str, config: GuestConfig, change: Assignments) -> None:
        known, failures = self._assigned_guests.get(name), 0
        if known is not None and known.config.database_id == config.database_id:
            if not self._needs_restart(known, change):
                known.version = change.version
                if known.state is GuestState.WAITING:
                    known.config = config
                return
            failures = known.failures
        if known is not None:
            self._stop(known)
        self._closed_guest_versions.pop(name, None)
        guest = self._assigned_guests[name] = Guest(config, change.version, failures)
        if change.complete:
            (self._background_queue if known is None else self._on_demand_queue)[guest] = None
        elif name in self._stopping:
            self._on_demand_queue[guest] = None
        else:  # the registry limits how many databases wake at a time
            self._start(guest)

    def _needs_restart(self, guest: Guest, change: Assignments) -> bool:
        # A primary stops serving for its hibernation. Only a message about this very guest revokes that, or a new
        # registry, because the one that began the hibernation can no longer commit it.
        is_quiesced = (
            guest.state is GuestState.RUNNING and guest.service is not None and guest.service.is_fenced
        )
        if is_quiesced and registry_epoch_of(change.version) > registry_epoch_of(guest.version):
            return True
        if change.complete:  # only a list that was read after the guest ended says that it still belongs here
            return 0 < self._restart_requests.get(guest, 0) <= change.sync_request
        return guest in self._restart_requests or (guest.service is not None and guest.service.is_fenced)

    def _request_sync(self) -> int:
        self._requests = self.sync_request = self._requests + 1
        self._notify_registry()
        return self.sync_request

    # Starting

    def _start_waiting_guests(self) -> None:
        for queue, limit in (
            (self._on_demand_queue, MAX_ON_DEMAND_OPENS),
            (self._background_queue, MAX_BACKGROUND_OPENS),
        ):
            while len(self._opening_guests) < limit:
                guest = next((one for one in queue if one.name not in self._stopping), None)
                if guest is None:
                    break
                del queue[guest]
                self._start(guest)

    def _start(self, guest: Guest) -> None:
        guest.started_at = boottime()
        self._opening_guests.add(guest)
        self._host.spawn(self._await_open(guest, guest.start(self._host, self._hosting, self._ended)))

    async def _await_open(self, guest: Guest, service: GuestService) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(OPEN_WAIT_SECONDS):
                await service.up()
        self._opening_guests.discard(guest)
        self._start_waiting_guests()

    # Stopping

    def _ended(self, guest: Guest, error: BaseException | None) -> None:
        """Stop a guest that has crashed or exited, and schedule a request to restart it.

        Ignore a late call from an earlier guest with the same name.
        """
        if guest.state is not GuestState.RUNNING:
            return
        if error is not None:
            log.write_failure(guest.name, error)
        self._stop(guest)
        if boottime() - guest.started_at > BACKOFF_RESET_SECONDS:
            guest.failures = 0
        delay = RESTART_BACKOFF.delay(guest.failures, machine.here.random())
        guest.failures += 1
        self._host.spawn(self._ask_to_restart(guest, delay))

    async def _ask_to_restart(self, guest: Guest, delay: float) -> None:
        await guest.stopped.wait()
        await asyncio.sleep(delay)
        if self._assigned_guests.get(guest.name) is guest:
            self._restart_requests[guest] = self._request_sync()

    def _stop(self, guest: Guest) -> None:
        for queue in (self._on_demand_queue, self._background_queue, self._restart_requests):
            queue.pop(guest, None)
        if guest.state >= GuestState.STOPPING:
            return
        if guest.state is GuestState.RUNNING:
            self._stopping[guest.name] = guest
        try:
            guest.fence()
        except Exception as error:  # noqa: BLE001 - a service that may still respond must not outlive this call
            self._host.surroundings.crash(error)
        task = asyncio.get_running_loop().create_task(self._release(guest))
        self._stop_tasks.add(task)
        task.add_done_callback(self._stop_tasks.discard)

    async def _release(self, guest: Guest) -> None:
        overdue = asyncio.get_running_loop().call_later(limits.STUCK_SECONDS, self._report_stuck, guest)
        try:
            await guest.stop()
        except Error:  # a thread still uses the files, so the directory stays locked
            self._report_stuck(guest)
        except Exception as error:  # noqa: BLE001 - a bug has left the files in an unknown state
            self._host.surroundings.crash(error)
        else:
            self.closed += 1
            if self._stopping.get(guest.name) is guest:
                del self._stopping[guest.name]
                self.stuck.pop(guest.name, None)
            self._start_waiting_guests()
        finally:
            overdue.cancel()

    def _report_stuck(self, guest: Guest) -> None:
        self.stuck[guest.name] = None
        self._notify_registry()

    def fence(self) -> None:
        """Fence every guest, and ignore all further assignments."""
        self._obsolete_assignment_version = 1 << 62
        for name in [*self._assigned_guests]:
            self._stop(self._assigned_guests.pop(name))

    async def stop(self) -> None:
        """Stop every guest. A guest whose statement cannot be interrupted keeps the lock on its directory."""
        self.fence()
        if self._stop_tasks:
            await asyncio.wait(self._stop_tasks, timeout=limits.CLOSE_DATABASE_SECONDS)
