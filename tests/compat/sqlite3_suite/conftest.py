"""Runs the tests that Python has for its own `sqlite3` on `raylite.dbapi`, as they were installed with Python."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest
from tests.support.python_system import PythonSystem, python_system

from raylite import dbapi


class Sqlite3(ModuleType):
    """`sqlite3`, but that connections and all that they raise are raylite's. One database is all there are."""

    def __init__(self) -> None:
        super().__init__("sqlite3")
        self.served: PythonSystem | None = None
        self._made: list[dbapi.Connection] = []

    def connect(self, name: Any = ":memory:", **options: Any) -> dbapi.Connection:
        """It is empty if nobody is connected, or it is to be in memory."""
        assert self.served is not None, "tests run in a system"
        if name == ":memory:" or not self._made:
            self.clear()
            self.served.empty()
        known = {one: options[one] for one in ("isolation_level", "timeout", "factory") if one in options}
        self._made.append(dbapi.connect(self.served.database(), **known))
        return self._made[-1]

    def clear(self) -> None:
        """Ends what a test has left open."""
        for one in self._made:
            with contextlib.suppress(AttributeError):  # a class of a test's own, which never came to be one
                one.close()
        self._made.clear()

    def __getattr__(self, name: str) -> Any:
        return getattr(dbapi, name, None) or getattr(sqlite3, name)


@pytest.fixture(scope="session")
def served() -> Iterator[PythonSystem]:
    """A system whose database all tests have."""
    with python_system() as made:
        yield made
