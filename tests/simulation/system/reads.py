"""Slow reads, and sessions that a replica serves."""

import asyncio
from typing import Any

from raylite.actors.sqlite.trace import QueryTracer
from raylite.protocol.query import Statement
from raylite.runtime.platform import machine

ALL = "SELECT n FROM t ORDER BY n"
PRIMARY, REPLICA = "primary:shop", "replica:shop:apac"


async def served_by(target):
    return (await target.prepare("SELECT 1").run()).meta.served_by


async def distant_session(driver):
    session = (await driver.connect("shop", "apac")).with_session("first-primary")
    async with asyncio.timeout(30):
        while await served_by(session) != REPLICA:
            await asyncio.sleep(0.05)
    return session


async def near_session(driver):
    """Return a session in apac, once its replica serves it."""
    session = (await driver.connect("shop", "apac")).with_session("first-primary")
    while (await session.execute(ALL)).meta.served_by != REPLICA:
        await asyncio.sleep(0.2)
    return session


def delay_reads(sql: str, seconds: float) -> list[float]:
    """Make every run of `sql` take `seconds`. Return a list that collects the start time of each run."""
    repeat, starts = QueryTracer.run_cached_statement, list[float]()

    def slow(self: QueryTracer, cursor: Any, statement: Statement) -> bool:
        if statement.sql == sql:
            starts.append(machine.boottime())
            machine.current_machine.sleep(seconds)
        return repeat(self, cursor, statement)

    QueryTracer.run_cached_statement = slow  # type: ignore[method-assign]
    return starts
