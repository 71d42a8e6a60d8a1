"""Waits for a long operation on a database, and shows its progress."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from raylite.cli.printing.progress import show_progress_spinner
from raylite.client import connecting
from raylite.client.database import AsyncDatabase
from raylite.protocol import limits
from raylite.router.background import background
from raylite.router.remote.address import database_name
from raylite.runtime.platform.work_queue import Job

ResultT = TypeVar("ResultT")


def run_with_progress(verb: str, target: str, work: Callable[[AsyncDatabase], Awaitable[ResultT]]) -> ResultT:
    """Run a long operation on a database, and show the progress that the registry and its actors report."""

    async def run(show: Callable[[str], None]) -> ResultT:
        database = await connecting.connect_async(target)

        async def poll() -> None:
            info = await database.info()
            steps = info.move_problem, info.move_step, *(step for one in info.actors for step in one.progress)
            show(next(filter(None, steps), "waiting"))

        polling = asyncio.create_task(
            Job(poll, limits.PROGRESS_POLL_SECONDS).run(limits.PROGRESS_POLL_SECONDS)
        )
        try:
            return await work(database)
        finally:
            polling.cancel()

    with show_progress_spinner(f"{verb} {database_name(target)}") as show:
        return background.run(run(show), limits.LONG_OPERATION_SECONDS)
