"""Writes and reads the rows of table t at the primary."""

from __future__ import annotations

from tests.support.local_system import LocalSystem


async def numbers(system: LocalSystem) -> list[object]:
    answer = await system.query("primary:shop", "SELECT n FROM t ORDER BY n")
    return [row[0] for row in answer.results[0].rows]


async def write(system: LocalSystem, *values: int) -> None:
    for n in values:
        await system.query("primary:shop", "INSERT INTO t VALUES (?)", n)
