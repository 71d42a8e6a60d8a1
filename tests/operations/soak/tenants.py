"""The programs of the soak: `python tenants.py NAME PREFIX ...`.

In `churn`, each slot has one tenant at a time, which it creates, writes, renames and erases. Every third slot keeps its
tenant, and only renames it. The program prints an event for each step, with each tenant's rows before its end.
"""

import asyncio
import itertools
import json
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import raylite

REGIONS = "enam", "weur", "apac"
REST_SECONDS = 5.0
RETRY_SECONDS = 600
DOOMED, KEPT = "row-of-a-doomed-tenant", "row-of-a-kept-tenant"
"""The text in each row of a tenant that will be erased, and of one that will not."""
SCHEMA = (
    "CREATE TABLE IF NOT EXISTS counters (client TEXT PRIMARY KEY, n);"
    "CREATE TABLE IF NOT EXISTS marks (client, number, body)"
)


def identity(name):
    """Return the part of a tenant's name that no rename changes."""
    return name.rpartition("-v")[0]


async def read_rows(db):
    queries = "SELECT client, number FROM marks", "SELECT coalesce(sum(n), 0) AS n FROM counters"
    marks, total = await db.batch([db.prepare(one) for one in queries])
    return {"marks": [[*row.values()] for row in marks.results], "total": total.results[0]["n"]}


class Tenant:
    def __init__(self, prefix, client, key, marker):
        self._prefix, self._client, self._key, self._marker = prefix, client, key, marker
        self._version, self._numbers, self._acknowledged = 0, itertools.count(), 0

    @property
    def _url(self):
        return f"{self._prefix}{self._key}-v{self._version}"

    def _record(self, step, began, number=0, **details):
        event = {"client": self._client, "database": self._key, "number": number, "step": step}
        print(json.dumps(event | {"began": began, "time": time.monotonic()} | details), flush=True)

    def _record_failure(self, step, began, error, number=0):
        may_have_applied = getattr(error, "may_have_applied", True)
        text = f"{type(error).__name__}: {error}"
        self._record(step, began, number, error=text, may_have_applied=may_have_applied)

    async def _repeat(self, step, attempt):
        """Call `attempt` until it succeeds, and record each call."""
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            began = time.monotonic()
            try:
                details = await attempt()
            except raylite.Error as error:
                self._record_failure(step, began, error)
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(REST_SECONDS)
            else:
                self._record(step, began, **details or {})
                return

    async def _connect(self, **options):
        self._db = await raylite.connect_async(self._url, **options)
        self._session = self._db.with_session()

    async def create(self, region):
        async def attempt():
            await self._connect(create=True, placement="shared", location_hint=region)
            await self._db.exec(SCHEMA)

        await self._repeat("create", attempt)

    async def write(self):
        """Add a row once, without a retry, and read it back in the session."""
        step, began, number, session = "write", time.monotonic(), next(self._numbers), self._session
        increment = session.prepare("INSERT INTO counters VALUES (?, 1) ON CONFLICT DO UPDATE SET n = n + 1")
        mark = session.prepare("INSERT INTO marks VALUES (?, ?, ?)").bind(self._client, number, self._marker)
        try:
            result, _ = await session.batch([increment.bind(self._client), mark])
            self._record(step, began, number, region=result.meta.served_by_region)
            step, self._acknowledged = "read", self._acknowledged + 1
            if (
                (seen := await session.prepare("SELECT n FROM counters").first("n")) or 0
            ) < self._acknowledged:
                error = f"read {seen} after {self._acknowledged} increments"
                self._record(step, began, number, error=error, is_stale=True)
        except raylite.Error as error:
            self._record_failure(step, began, error, number)

    async def rename(self):
        old, self._version = self._url, self._version + 1

        async def attempt():
            with suppress(
                raylite.DatabaseNotFound
            ):  # an earlier attempt has worked, or the connect fails too
                await asyncio.to_thread(raylite.rename_database, old, self._url.removeprefix(self._prefix))
            await self._connect()

        await self._repeat("rename", attempt)

    async def dump(self):
        async def attempt():
            return {"stored": await read_rows(self._db)}

        await self._repeat("dump", attempt)

    async def erase(self):
        async def attempt():
            await asyncio.to_thread(raylite.delete_database, self._url, erase=True, missing_ok=True)

        await self._repeat("erase", attempt)


async def run_slot(prefix, client, slot, lifetime, stop_file):
    is_kept, chance = slot % 3 == 0, random.Random(f"{client}-{slot}")

    async def write_for_a_while(tenant):
        end = time.monotonic() + chance.uniform(0, lifetime)
        while True:
            await tenant.write()
            await asyncio.sleep(REST_SECONDS * chance.uniform(0.5, 1.5))
            if time.monotonic() > end or stop_file.exists():
                return

    await asyncio.sleep(slot)
    for generation in itertools.count():
        tenant = Tenant(prefix, client, f"{client}-{slot}-{generation}", KEPT if is_kept else DOOMED)
        await tenant.create(chance.choice(REGIONS))
        await write_for_a_while(tenant)
        while not stop_file.exists():
            await tenant.rename()
            await write_for_a_while(tenant)
            if not is_kept:
                break
        await tenant.dump()
        if not is_kept:
            await tenant.erase()
        if stop_file.exists():
            return


async def churn(prefix, client, slots, lifetime, stop_file):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * int(slots)))
    async with asyncio.TaskGroup() as group:
        for slot in range(int(slots)):
            group.create_task(run_slot(prefix, client, slot, float(lifetime), Path(stop_file)))


async def dump_all(prefix):
    """Print the rows of every database. A tenant that is still being created has no tables."""
    slots = asyncio.Semaphore(8)

    async def read(name):
        async with slots:
            db = await raylite.connect_async(prefix + name)
            await db.exec(SCHEMA)
            return await read_rows(db)

    names = await asyncio.to_thread(raylite.list_databases, f"{prefix}*")
    print(json.dumps(dict(zip(names, await asyncio.gather(*map(read, names)), strict=True))))


if __name__ == "__main__":
    asyncio.run({"churn": churn, "dump_all": dump_all}[sys.argv[1]](*sys.argv[2:]))
