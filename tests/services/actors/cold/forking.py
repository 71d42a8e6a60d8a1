"""Runs a case with a database that can be forked."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from tests.support.cold_system import ColdSystem

from raylite.actors.primary.primary import Primary


def run(directory: Path, case: Callable[[ColdSystem, Primary], Awaitable[None]]) -> None:
    async def main() -> None:
        system = ColdSystem(directory)
        system.claim()
        await system.start()
        try:
            await case(system, system.start_primary())
        finally:
            await system.stop()

    asyncio.run(main())
