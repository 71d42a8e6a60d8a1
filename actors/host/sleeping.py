"""Puts a host's idle and least recently used primaries to sleep, and resumes them (docs/internals/hosts.md)."""

from __future__ import annotations

import asyncio
import contextlib
from bisect import bisect_left, insort
from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Iterator
from itertools import islice
from typing import Final

from raylite.actors.host.guest import HostedActor
from raylite.actors.host.load import GuestActivitySampler
from raylite.actors.primary.primary import Primary
from raylite.actors.primary.sleep import SleepRecord
from raylite.actors.scheduler.fairness import MAX_HOST_QUERIES_IN_FLIGHT
from raylite.protocol.errors import Overloaded
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.tasks import SpawnTaskCallback

SLEEP_AFTER_SECONDS: Final = 30.0
"""Idle time after which a primary sleeps although its host has room. A running one takes 30 times the memory."""
SHORT_STAY_SECONDS: Final = 2.0
"""Time for which a rarely used primary runs after it has resumed, unless more requests follow."""
ROOM_WAIT_SECONDS: Final = 3.0
"""Time that a request waits for other guests to sleep."""
STUCK_AFTER_SECONDS: Final = 2.0
"""Time over its limit, without any guest falling asleep, after which a host leaves it to the registry to make room."""
MAX_READ_ONLY_GUESTS: Final = 32
"""Sleepers that a full and stuck host resumes beyond its peak, for reads only."""
_BUSY_RETRY_SECONDS: Final = 0.1
_FAILURE_RETRY_SECONDS: Final = 2.0
_ATTEMPTS_PER_TURN: Final = 32
_DUE_CHECK_SECONDS: Final = 1.0
_MAX_DUE_RESUMES_PER_CHECK: Final = 32


class Sleepers:
    """The sleeping primaries of a host, by name, with the totals that the host reports.

    Attributes:
        follower_counts: How many of them use each follower.
        database_bytes: Their total size.
    """

    def __init__(self) -> None:
        self._records: dict[str, SleepRecord] = {}
        self._longest_idle_first: list[tuple[float, str]] = []
        self._next_due_first: list[tuple[float, str]] = []
        self.follower_counts: Counter[str] = Counter()
        self.database_bytes = 0

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[str]:
        return iter(self._records)

    def __getitem__(self, name: str) -> SleepRecord:
        return self._records[name]

    def add(self, name: str, record: SleepRecord) -> None:
        self._records[name] = record
        insort(self._longest_idle_first, (record.idle_since, name))
        insort(self._next_due_first, (record.due_at, name))
        self._count(record, 1)

    def take(self, name: str) -> SleepRecord:
        """Remove and return a record, so that it is used only once."""
        record = self._records.pop(name)
        del self._longest_idle_first[bisect_left(self._longest_idle_first, (record.idle_since, name))]
        del self._next_due_first[bisect_left(self._next_due_first, (record.due_at, name))]
        self._count(record, -1)
        return record

    def _count(self, record: SleepRecord, step: int) -> None:
        self.database_bytes += step * record.file.size_bytes
        for member in record.log.members.current:
            self.follower_counts[member.follower] += step

    def longest_idle(self, count: int, kept: Container[str]) -> list[tuple[str, float]]:
        """Return the names and idle seconds of the `count` longest idle sleepers that are not in `kept`."""
        now = boottime()
        idle = ((name, now - since) for since, name in self._longest_idle_first if name not in kept)
        return [*islice(idle, count)]

    def due(self) -> list[str]:
        """Return the sleepers whose timers have expired, the most overdue first."""
        return [name for _, name in self._next_due_first[: bisect_left(self._next_due_first, (boottime(),))]]

    def lagging_on(self, follower: str) -> list[str]:
        """Return the sleepers whose last entry this follower has not acknowledged."""
        return [name for name, record in self._records.items() if follower in record.log.lagging_followers]


class SleepScheduler:
    """Keeps the number of a host's running guests at `max_running`. Call all methods on the event loop.

    A guest resumes before another one sleeps, so the number can exceed the limit. From `max_running_at_peak`,
    requests for sleepers wait.

    Args:
        resume: Resumes the named sleeper, or discards its record. A quiesced sleeper stays as it is.
        upload_seconds: The setting. A shorter pause never counts as idle, so that sleep adds few uploads.

    Attributes:
        running: The running guests, the least recently used first.
        read_only: Those of them that run beyond the peak. Their writes wait for room, so they can sleep again.
        sleep_count: How often a guest has fallen asleep.
    """

    def __init__(
        self,
        spawn: SpawnTaskCallback,
        activity: GuestActivitySampler,
        resume: Callable[[str], object],
        upload_seconds: float,
    ) -> None:
        self._sleep_after_seconds = max(SLEEP_AFTER_SECONDS, upload_seconds)
        self.max_running = self.max_running_at_peak = 1 << 30
        self.running: OrderedDict[HostedActor, float] = OrderedDict()  # the values are times to try again
        self.read_only: dict[HostedActor, None] = {}
        self.sleepers = Sleepers()
        self.sleep_count = 0
        self._spawn = spawn
        self._activity = activity
        self._resume = resume
        self._preparing: set[HostedActor] = set()
        self._waiting: dict[HostedActor, asyncio.Event] = {}
        self._waiting_request_count = 0
        self._progressed_at = boottime()
        self._has_work = asyncio.Event()

    def set_limit(self, max_running: int) -> None:
        self.max_running, self.max_running_at_peak = max_running, max_running + max(2, max_running // 2)
        if len(self.running) > max_running:
            self._has_work.set()

    @property
    def has_room(self) -> bool:
        """Whether a guest may resume or open now, rather than wait for its turn."""
        return self._is_below_peak and not self._waiting

    @property
    def _is_below_peak(self) -> bool:
        return len(self.running) - len(self.read_only) < self.max_running_at_peak

    @property
    def is_stuck(self) -> bool:
        """Whether sleep does not keep the running guests within their limit."""
        count = len(self.running)
        return count > self.max_running_at_peak or (
            count > self.max_running and boottime() - self._progressed_at > STUCK_AFTER_SECONDS
        )

    def add(self, guest: HostedActor, *, is_used: bool) -> None:
        """Count a guest that has started or resumed. Unless a client uses it, it is the first to sleep."""
        if len(self.running) <= self.max_running:
            self._progressed_at = boottime()
        self.running[guest] = 0.0
        self.running.move_to_end(guest, last=is_used)
        if guest not in self.read_only:
            self.stop_waiting(guest)
        if len(self.running) > self.max_running:
            self._has_work.set()
        primary = guest.primary_or_replica
        if isinstance(primary, Primary) and primary.idle_timer.idle_seconds >= self._sleep_after_seconds:
            asyncio.get_running_loop().call_later(SHORT_STAY_SECONDS, self._end_short_stay, guest)

    def _end_short_stay(self, guest: HostedActor) -> None:
        """A primary's last pause predicts its next one. Otherwise the many tenants with one query would fill a host."""
        primary = guest.primary_or_replica
        if guest in self.running and primary and primary.idle_timer.idle_seconds >= SHORT_STAY_SECONDS / 2:
            self.put_to_sleep(guest)

    def remove(self, guest: HostedActor) -> None:
        """Stop counting a guest that no longer runs."""
        del self.running[guest]
        self.read_only.pop(guest, None)
        if self._waiting:
            self._has_work.set()

    def resume_for_reads(self, guest: HostedActor) -> bool:
        """Resume a sleeper beyond the peak if no guest has slept lately. Return whether it runs."""
        if boottime() - self._progressed_at <= STUCK_AFTER_SECONDS:
            return False
        for other in [*self.read_only]:
            if len(self.read_only) >= MAX_READ_ONLY_GUESTS:
                self.put_to_sleep(other)
        if len(self.read_only) < MAX_READ_ONLY_GUESTS and guest not in self.running:
            self.read_only[guest] = None
            self._resume(guest.name)
            if guest not in self.running:
                self.read_only.pop(guest, None)
        return guest in self.running

    async def wait_for_room(self, guest: HostedActor) -> None:
        """Wait until a guest has its turn to run, or has stopped. Raises `Overloaded` if that takes long."""
        if self._waiting_request_count < MAX_HOST_QUERIES_IN_FLIGHT:
            self._waiting_request_count += 1
            self._has_work.set()
            try:
                async with asyncio.timeout(ROOM_WAIT_SECONDS):
                    await self._waiting.setdefault(guest, asyncio.Event()).wait()
                    return
            except TimeoutError:
                pass
            finally:
                self._waiting_request_count -= 1
        raise Overloaded(
            f"The host of database {guest.config.database!r} is full, and none of its databases can sleep.",
            len(self.running),
            "Try again later, add a node, or raise host_capacity, hosts_per_node or the limit on open files.",
        )

    def stop_waiting(self, guest: HostedActor) -> None:
        if (event := self._waiting.pop(guest, None)) is not None:
            event.set()

    async def make_room(self) -> None:
        """Put guests to sleep while too many run, and resume those for which requests wait, until cancelled."""
        while True:
            is_waiting_for_guests = len(self.running) > self.max_running
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_BUSY_RETRY_SECONDS if is_waiting_for_guests else None):
                    await self._has_work.wait()
            self._has_work.clear()
            await self._put_excess_to_sleep()
            while self._waiting and self._is_below_peak:
                guest = next(iter(self._waiting))
                self.read_only.pop(guest, None)
                self.stop_waiting(guest)
                self._resume(guest.name)

    async def resume_due_sleepers(self) -> None:
        """Resume the sleepers whose timers have expired, until cancelled. Half of the spare room is left to queries."""
        while True:
            await asyncio.sleep(_DUE_CHECK_SECONDS)
            room = (self.max_running + self.max_running_at_peak) // 2 - len(self.running)
            for name in self.sleepers.due()[: max(0, min(room, _MAX_DUE_RESUMES_PER_CHECK))]:
                self._resume(name)

    async def put_idle_to_sleep(self) -> None:
        """Put idle primaries to sleep, until cancelled."""
        seconds = self._sleep_after_seconds
        while True:
            await asyncio.sleep(seconds / 4)
            idle = self._activity.take_long_idle_guests(seconds)
            for guest in [one for one in self.running if one.primary_or_replica in idle]:
                if guest in self.running and guest.primary_or_replica not in self._activity.active_guests:
                    self.put_to_sleep(guest)
                    await asyncio.sleep(0)

    async def _put_excess_to_sleep(self) -> None:
        for number in range(1, len(self.running) + 1):
            if len(self.running) - len(self._preparing) <= self.max_running:
                return
            guest, retry_at = next(iter(self.running.items()))
            self.running.move_to_end(guest)
            if boottime() >= retry_at:
                self.put_to_sleep(guest)
            if number % _ATTEMPTS_PER_TURN == 0:
                await asyncio.sleep(0)

    def put_to_sleep(self, guest: HostedActor) -> None:
        """Have a running guest sleep now or after a preparation, unless it is needed awake."""
        primary = guest.primary_or_replica
        if (
            not isinstance(primary, Primary)
            or guest in self._preparing
            or guest.is_in_use
            or primary.is_needed_awake
        ):
            return
        if not self._try_sleep(guest, primary) and guest in self.running:
            self._preparing.add(guest)
            self._spawn(self._prepare_and_sleep(guest, primary))

    async def _prepare_and_sleep(self, guest: HostedActor, primary: Primary) -> None:
        began = boottime()
        try:
            await primary.prepare_for_sleep()
        except Exception as error:  # noqa: BLE001 - one guest's fault must not end its host
            primary.environment.crash_and_restart_actor(error)
        self._preparing.discard(guest)
        if guest.primary_or_replica is not primary or guest not in self.running:
            self._has_work.set()
            return
        was_used = guest.is_in_use or primary.idle_timer.idle_seconds < boottime() - began
        if (was_used or not self._try_sleep(guest, primary)) and guest in self.running:
            self.running[guest] = boottime() + (_BUSY_RETRY_SECONDS if was_used else _FAILURE_RETRY_SECONDS)
        self._has_work.set()

    def _try_sleep(self, guest: HostedActor, primary: Primary) -> bool:
        try:
            record = primary.sleep()
        except Exception as error:  # noqa: BLE001 - one guest's fault must not end its host
            primary.environment.crash_and_restart_actor(error)
            return False
        if record is None:
            return False
        if guest not in self.read_only:
            self._progressed_at = boottime()
        self._activity.remove(primary, keeps_position=True)
        self.remove(guest)
        self.sleepers.add(guest.name, record)
        self.sleep_count += 1
        guest.fall_asleep(record)
        return True
