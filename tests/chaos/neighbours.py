"""Databases that share the hosts of a campaign's database. They are mostly idle, so their leases lapse."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from itertools import count

import raylite
from raylite.actors.cluster import ray_calls
from raylite.protocol.operations import DeleteDatabase
from raylite.runtime.ports.registry import RegistryClient


class Neighbours:
    """Writes to each database now and then, and checks each with a read at its primary."""

    def __init__(self, databases: dict[str, raylite.AsyncDatabase], chance: random.Random) -> None:
        self._databases, self._chance = databases, chance
        self._acknowledged = {name: set[int]() for name in databases}
        self._unknown = {name: set[int]() for name in databases}
        self._wrong: list[str] = []
        self._numbers = count()
        self._tasks = [asyncio.create_task(self._use(name)) for name in databases]

    @classmethod
    async def start(cls, prefix: str, number: int, chance: random.Random) -> Neighbours:
        names = [f"{prefix}-neighbour-{one}" for one in range(number)]
        databases = {name: await raylite.connect_async(name, create=True) for name in names}
        for database in databases.values():
            await database.exec("CREATE TABLE t (n INTEGER)")
        return cls(databases, chance)

    async def stop(self, seconds: float) -> list[str]:
        """Return the violations. Every database must respond within `seconds`."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        until = time.monotonic() + seconds
        for name in self._databases:
            while not await self._check(name):
                if time.monotonic() > until:
                    return [*self._wrong, f"{name} does not respond {seconds} s after the last fault"]
                await asyncio.sleep(0.3)
            if not self._wrong:
                await RegistryClient(ray_calls.call).perform(DeleteDatabase(database=name), seconds=seconds)
        return self._wrong

    async def _use(self, name: str) -> None:
        while True:
            await asyncio.sleep(self._chance.uniform(0.1, 4.0))
            if self._chance.random() < 0.5:
                await self._check(name)
                continue
            number = next(self._numbers)
            self._unknown[name].add(number)
            try:
                await self._databases[name].prepare("INSERT INTO t VALUES (?)").bind(number).run(timeout=10)
            except raylite.OutcomeUnknown:
                continue
            except raylite.Error:
                pass
            else:
                self._acknowledged[name].add(number)
            self._unknown[name].remove(number)

    async def _check(self, name: str) -> bool:
        """Compare the database with what its client was told. Return whether it responded."""
        with contextlib.suppress(raylite.Error):
            rows = [n for (n,) in await self._databases[name].prepare("SELECT n FROM t").raw(timeout=10)]
            if len(rows) != len(set(rows)) or set(rows) - self._unknown[name] != self._acknowledged[name]:
                self._wrong.append(
                    f"{name} has {rows}, but {sorted(self._acknowledged[name])} were acknowledged"
                )
            return True
        return False
