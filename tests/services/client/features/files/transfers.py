"""Runs an import or an export on a system in one process."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from pathlib import Path

import apsw
from tests.services.system_cases import run
from tests.support.driver import Driver
from tests.support.local_system import LocalSystem

from raylite.actors.sqlite.apsw_types import cast_to_typed_connection
from raylite.protocol.query import Value

Case = Callable[[LocalSystem, Driver], Coroutine[object, object, None]]


def driven(directory: Path, case: Case) -> None:
    async def whole(system: LocalSystem) -> None:
        driver = Driver(system)
        try:
            await case(system, driver)
        finally:
            await driver.close()

    run(directory / "system", whole)


def rows(path: Path, sql: str) -> list[tuple[Value, ...]]:
    connection = cast_to_typed_connection(apsw.Connection(str(path)))
    found = list(connection.execute(sql))
    connection.close()
    return found


def names(folder: Path) -> list[str]:
    return sorted(one.name for one in folder.iterdir())


def spooled(system: LocalSystem) -> list[Path]:
    return [one for one in system.directory.glob("*/transfers/*") if one.is_file()]
