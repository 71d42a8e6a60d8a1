"""Plays a scenario on a simulated system, in a process of its own that nothing else has touched."""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
import shutil
import signal
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import apsw
import msgspec
from tests.simulation.system.checker import CheckFailed
from tests.simulation.system.function_processes import SimulatedChild
from tests.simulation.system.loop import running
from tests.simulation.system.machines import Vfs, closed_with_its_process
from tests.simulation.system.network import Connected
from tests.simulation.system.store import ADDRESS
from tests.simulation.system.system import System
from tests.simulation.watchdog import watching

from raylite.actors.cold.object_store import STORE_OPENERS_BY_SCHEME
from raylite.actors.features.calls import process as function_process
from raylite.actors.replica import in_process
from raylite.actors.replica.in_process import InProcessReplica
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.trace import QueryTracer
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import Config
from raylite.protocol.query import Query
from raylite.runtime.platform import log as event_log
from raylite.runtime.platform import machine

Scenario = Callable[[System], Awaitable[Any]]

QUICKER = {
    "FOLLOWER_GONE_SECONDS": 12.0,
    "IDLE_LOG_MEMBERSHIP_CHECK_SECONDS": 6.0,
    "MAX_KEPT_EPOCH_START_POSITIONS": 3,
    "SEGMENT_BYTES": 64 << 10,
    "JOURNAL_SEGMENTS_INDEXED_IN_MEMORY": 2,
    "WAL_CHECKPOINT_BYTES": 32 << 10,
    "UPLOADS_BEFORE_MERGE": 5,
    "UPLOAD_INTERVALS_BETWEEN_SNAPSHOTS": 10,
    "MIN_LOG_ENTRIES_BEFORE_SNAPSHOT": 200,
    "LOG_COMPACTION_DELAY_SECONDS": 10.0,
    "HIBERNATED_LOG_AUDIT_PAUSE_SECONDS": 10.0,
    "MIN_AWAKE_BEFORE_HIBERNATE_SECONDS": 1.0,
    "WAL_PAUSE_BYTES": 96 << 10,
    "DRILL_SECONDS": 40.0,
}
"""Bounds that would make a simulation long: they are these there."""
SLOW_SHARE = 0.3
"""The share of queries that exceed `SLOW_QUERY_THRESHOLD_SECONDS`, in the seeds that have slow queries."""
SHORT_HANDOFF_SECONDS = 0.0002
"""About half of the simulated jobs take longer, so the event loop's wait for a thread often times out."""
LONG_LEASE_SECONDS = 5.0
UPLOAD_SECONDS = 2.0
"""Replaces the default interval of uploads."""
RUN_SECONDS = 1800.0
"""Real time after which the kernel ends a run. The watchdog cannot see one that blocks, or that loops in C."""


class Played(msgspec.Struct):
    """What came of a scenario. found: what it returned; error: what it raised, with its traceback, "" for nothing.

    trace: a number for all that happened, in order; seconds: simulated; took: real ones; noted: see `System`.
    checker: the name of the checker that reported the error, if one did.
    """

    seed: int
    found: Any = None
    error: str = ""
    checker: str = ""
    trace: int = 0
    seconds: float = 0.0
    events: int = 0
    took: float = 0.0
    noted: list[str] = []
    crashes: list[str] = []


def play(seed: int, scenario: Scenario, *, log: Path | None = None, **options: Any) -> Played:
    """What comes of it; the same seed gives the same. log: gets a line for all that happens.

    options: those of `System`, `limits`, which replaces values of that module, and `kind`, a subclass of `System`.
    """
    reading, writing = os.pipe()
    directory = Path(
        tempfile.mkdtemp(prefix="raylite-", dir="/dev/shm" if os.path.isdir("/dev/shm") else None)
    )
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the child needs no thread that its parent had
        child = os.fork()
    if child == 0:
        try:
            os.close(reading)
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.setitimer(signal.ITIMER_REAL, RUN_SECONDS)
            _play(seed, scenario, directory, log, options, partial(_send_and_exit, writing))
        except BaseException:  # noqa: BLE001 - a process's outermost frame
            traceback.print_exc()
        finally:
            os._exit(1)
    os.close(writing)
    try:
        with os.fdopen(reading, "rb") as pipe:
            data = pipe.read()
    except BaseException:
        os.kill(child, signal.SIGKILL)
        raise
    finally:
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        shutil.rmtree(directory, ignore_errors=True)
    if status == -signal.SIGALRM:
        return Played(seed, error=f"the run did not end within {RUN_SECONDS:g} s")
    return Played(seed, error=f"its process died with status {status}") if status else pickle.loads(data)


def _send_and_exit(descriptor: int, played: Played) -> None:
    with suppress(BrokenPipeError), os.fdopen(descriptor, "wb") as pipe:
        pickle.dump(played, pipe)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)  # nothing of what was simulated is tidied up


def _play(
    seed: int,
    scenario: Scenario,
    directory: Path,
    log: Path | None,
    options: dict[str, Any],
    exit_with: Callable[[Played], None],
) -> None:
    gc.disable()  # what ends when it is collected would end at any time
    for name, value in (QUICKER | options.pop("limits", {})).items():
        setattr(limits, name, value)
    if seed % 4 == 0:
        _slow_down_queries(seed)
    if seed % 3 == 0:
        limits.MAX_LOOP_BLOCK_FOR_THREAD_SECONDS = SHORT_HANDOFF_SECONDS
    if seed % 5 == 2:
        options = {"config": Config(lease_seconds=LONG_LEASE_SECONDS), **options}
    if (config := options.get("config", Config())).upload_seconds == limits.COLD_SEGMENT_SECONDS:
        options = {**options, "config": msgspec.structs.replace(config, upload_seconds=UPLOAD_SECONDS)}
    in_process.current_boot_id = lambda: bytes(36)
    function_process.start = SimulatedChild
    InProcessReplica.find_live_replica = _found  # type: ignore[method-assign]
    InProcessReplica.read = _read_and_released  # type: ignore[assignment, method-assign]
    loop = Connected(seed)
    loop.set_exception_handler(lambda _loop, _context: None)
    loop.log = [] if log else None
    played = Played(seed)
    began = time.perf_counter()
    system: System | None = None

    async def main() -> Any:
        nonlocal system
        system = options.pop("kind", System)(loop, seed, directory, **options)
        machine.current_machine, event_log.log_guest_failure = system.machine, system.guest_crashed
        vfs = Vfs(system.machine)
        apsw.connection_hooks.append(closed_with_its_process)
        buckets = system.buckets
        STORE_OPENERS_BY_SCHEME[ADDRESS.partition(":")[0]] = lambda address, _seconds: buckets[address]
        await system.start()
        try:
            return await scenario(system)
        finally:
            del vfs

    def finish(error: BaseException | None = None) -> None:
        if error is not None:
            error = _first(error)
            played.error = "".join(traceback.format_exception(error))
            played.checker = error.name if isinstance(error, CheckFailed) else ""
        played.trace, played.events, played.seconds = loop.trace, loop.events, loop.now - 1000
        played.took = time.perf_counter() - began
        if system is not None:
            played.noted, played.crashes = system.noted, system.crashes
        if log is not None:
            log.write_text("".join(loop.log or ()))
        exit_with(played)

    try:
        asyncio.set_event_loop(loop)
        # The watchdog must not raise here: an exception would end only the looping task, and the run could pass.
        with watching(lambda: loop.events, finish):
            played.found = loop.run_until_complete(main())
    except BaseException as error:  # noqa: BLE001 - a scenario's outermost frame
        finish(error)
    else:
        finish()


def _slow_down_queries(seed: int) -> None:
    """Make some queries on primaries and replicas slow. SQL otherwise takes no simulated time.

    Slow queries leave the event loop, the express lane and group commits. With one general read connection, two
    concurrent reads are enough to use the express lane.
    """
    limits.MAX_CONCURRENT_SLOW_READS = 1
    chance, start = Random(f"slow queries {seed}"), QueryTracer.start_query

    def start_slowly(self: QueryTracer, *args: Any, **kwargs: Any) -> None:
        start(self, *args, **kwargs)
        process = running.get()
        if (
            process
            and process.name.startswith(("primary:", "replica:", "host:"))
            and chance.random() < SLOW_SHARE
        ):
            machine.current_machine.sleep(1.2 * limits.SLOW_QUERY_THRESHOLD_SECONDS)

    QueryTracer.start_query = start_slowly  # type: ignore[method-assign]


_find, _read = InProcessReplica.find_live_replica, InProcessReplica.read


def _found(place: Path, config: Any) -> InProcessReplica | None:
    """A copy on any node, for a program that runs on one: as if both were there."""
    for node in place.parents:
        for other in node.parent.glob("node-*") if node.name.startswith("node-") else ():
            if copy := _find(other / place.relative_to(node), config):
                return copy
    return None


def _read_and_released(
    copy: InProcessReplica, query: Query, seen: Bookmark | None, seconds: float = 1.0
) -> tuple[ExecutionResult, Bookmark] | None:
    """Here all processes are one, in which SQLite has one state of each file: no connection outlives its read."""
    try:
        return _read(copy, query, seen, seconds)
    finally:
        copy.close_idle_connections()


def _first(error: BaseException) -> BaseException:
    """What was raised; of a group of tasks, what the first of them raised."""
    grouped: tuple[BaseException, ...] = getattr(error, "exceptions", ())
    return _first(grouped[0]) if grouped else error
