"""The threads for cold storage, which all databases of a process share.

Each kind of work has its own pool, so that it cannot delay the others. Each database uses a pool through a
`ConcurrencyLimitedExecutor`, so that it cannot take all of the threads. The simulator ignores executors, so no state
passes between its processes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Final

from raylite.actors.platform import machine
from raylite.actors.platform.executor import ConcurrencyLimitedExecutor, DaemonExecutor

_UPLOAD_EXECUTOR: Final = DaemonExecutor(16, "cold-upload")
_RESTORE_EXECUTOR: Final = DaemonExecutor(8, "cold-restore")
_TIME_TRAVEL_AND_FORK_EXECUTOR: Final = DaemonExecutor(8, "cold-read")
_HISTORICAL_QUERY_EXECUTOR: Final = DaemonExecutor(16, "cold-query")
_SNAPSHOT_AND_RETENTION_EXECUTOR: Final = DaemonExecutor(4, "cold-maintenance")
_RESTORE_CHECK_LIMITER_EXECUTOR: Final = DaemonExecutor(2, "cold-drill")
_MAX_RESTORE_CHECK_SLOT_SECONDS: Final = 3600.0
"""How long a test restore may hold its slot and delay other test restores. After that it continues without a slot."""


def create_upload_executor() -> ConcurrencyLimitedExecutor:
    """Return an executor with a limited share of threads, for one database's uploads."""
    return ConcurrencyLimitedExecutor(_UPLOAD_EXECUTOR)


def create_restore_executor() -> ConcurrencyLimitedExecutor:
    """Return an executor with a limited share of the process's threads, for the downloads of a starting actor."""
    return ConcurrencyLimitedExecutor(_RESTORE_EXECUTOR)


def create_archive_read_executor() -> ConcurrencyLimitedExecutor:
    """Return an executor with a limited share of threads, for one database's time travel and forks."""
    return ConcurrencyLimitedExecutor(_TIME_TRAVEL_AND_FORK_EXECUTOR, 2)


def create_historical_query_executor() -> ConcurrencyLimitedExecutor:
    """Return an executor with a limited share of threads, for one database's slow historical queries and checks."""
    return ConcurrencyLimitedExecutor(_HISTORICAL_QUERY_EXECUTOR, 8)


def create_maintenance_executor() -> ConcurrencyLimitedExecutor:
    """Return an executor with a limited share of threads, for one database's snapshots and retention."""
    return ConcurrencyLimitedExecutor(_SNAPSHOT_AND_RETENTION_EXECUTOR)


@contextlib.asynccontextmanager
async def acquire_restore_check_slot() -> AsyncGenerator[None]:
    """Hold one of the process's slots for test restores during an `async with` block, waiting until one is free.

    Each slot is a blocked thread of a small pool, so the limit applies across all event loops.
    """
    loop, granted, finished = asyncio.get_running_loop(), asyncio.Event(), machine.current_machine.new_event()

    def hold() -> None:
        loop.call_soon_threadsafe(granted.set)
        finished.wait(_MAX_RESTORE_CHECK_SLOT_SECONDS)

    holding = loop.run_in_executor(_RESTORE_CHECK_LIMITER_EXECUTOR, hold)
    try:
        await granted.wait()
        yield
    finally:
        holding.cancel()
        finished.set()
