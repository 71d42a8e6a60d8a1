"""The threads for cold storage, which all databases of a process share.

Each kind of work has its own pool, so that it cannot delay the others. Each database uses a pool through a `Lane`, so
that it cannot take all of the threads. The simulator ignores executors, so no state passes between its processes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Final

from raylite.actors.platform import machine
from raylite.actors.platform.executor import DaemonExecutor, Lane

_UPLOADS: Final = DaemonExecutor(16, "cold-upload")
_RESTORES: Final = DaemonExecutor(8, "cold-restore")
_READS: Final = DaemonExecutor(8, "cold-read")
_QUERIES: Final = DaemonExecutor(16, "cold-query")
_MAINTENANCE: Final = DaemonExecutor(4, "cold-maintenance")
_RESTORE_CHECKS: Final = DaemonExecutor(2, "cold-drill")
_TURN_SECONDS: Final = 3600.0
"""The longest time for which one restore check delays those of other databases. A slower check continues."""


def uploads() -> Lane:
    """Return a `Lane`, a limited share of a thread pool, for one database's uploads."""
    return Lane(_UPLOADS)


def restores() -> Lane:
    """Return a `Lane`, a limited share of a thread pool, for the downloads of one starting primary or replica."""
    return Lane(_RESTORES)


def reads() -> Lane:
    """Return a `Lane`, a limited share of a thread pool, for one database's time travel and forks."""
    return Lane(_READS, 2)


def queries() -> Lane:
    """Return a `Lane`, a limited share of a thread pool, for one database's slow historical queries and checks."""
    return Lane(_QUERIES, 8)


def maintenance() -> Lane:
    """Return a `Lane`, a limited share of a thread pool, for one database's snapshots and retention."""
    return Lane(_MAINTENANCE)


@contextlib.asynccontextmanager
async def restore_check_turn() -> AsyncGenerator[None]:
    """Wait until this process may run another restore check.

    A parked thread holds the turn, for any event loop.
    """
    loop, granted, finished = asyncio.get_running_loop(), asyncio.Event(), machine.here.event()

    def hold() -> None:
        loop.call_soon_threadsafe(granted.set)
        finished.wait(_TURN_SECONDS)

    holding = loop.run_in_executor(_RESTORE_CHECKS, hold)
    try:
        await granted.wait()
        yield
    finally:
        holding.cancel()
        finished.set()
