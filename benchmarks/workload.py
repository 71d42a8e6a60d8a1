"""The tables and statements that every compared system gets."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

CLIENTS = 32
ROWS = 500
ACCOUNTS = 100
UNUSED_TABLES = 40
TEXT = "x" * 100
DEDICATED = "one"

# `{t}` stands for a tenant's table, and `{p}` for a parameter.
READ, UPDATE = "SELECT v FROM {t} WHERE id = {p}", "UPDATE {t} SET n = n + 1 WHERE id = {p}"
COUNT_UPDATES = "SELECT sum(n) FROM {t}"
TENANT = (
    "CREATE TABLE {t} (id INTEGER PRIMARY KEY, n INTEGER, v TEXT)",
    f"WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {ROWS}) "
    f"INSERT INTO {{t}} SELECT i, 0, '{TEXT}' FROM s",
)
UNUSED = [
    sql
    for n in range(UNUSED_TABLES)
    for sql in (
        f"CREATE TABLE m{n} (id INTEGER PRIMARY KEY, parent INTEGER REFERENCES t, name TEXT NOT NULL, "
        "state TEXT DEFAULT 'new', amount REAL, created TEXT, changed TEXT)",
        f"CREATE INDEX m{n}_parent ON m{n} (parent)",
    )
]
"""These tables give each of raylite's tenants the schema of a real application."""

BANK = (
    "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)",
    f"INSERT INTO accounts VALUES {', '.join(f'({one}, 0)' for one in range(ACCOUNTS))}",
)
BALANCE, ADD = (
    "SELECT balance FROM accounts WHERE id = ?",
    "UPDATE accounts SET balance = balance + ? WHERE id = ?",
)
TOTAL, LARGEST = "SELECT sum(balance) FROM accounts", "SELECT max(balance) FROM accounts"

Client = Callable[..., Awaitable[object]]
"""Takes a tenant's name, a statement and its integer parameters. Returns the first value of the result, if any."""


class System(Protocol):
    """A running system, and one way to reach it."""

    name: str
    flushed_by: str
    """The copies that have flushed a write when it is acknowledged."""

    async def create(self, names: Sequence[str]) -> None:
        """Create these tenants."""

    async def client(self) -> Client:
        """Return one caller's client, whose reads see every acknowledged write."""
        ...

    async def replica_client(self) -> Client | None:
        """Return a client that reads at a replica, if the system has one that serves reads."""

    async def leave(self) -> None:
        """Close all connections."""


def for_sqlite(sql: str) -> str:
    """Fill in a statement for a system that has a SQLite database for each tenant."""
    return sql.format(t="t", p="?")


def two_accounts() -> list[int]:
    """Return two random accounts in ascending order, so that concurrent transfers cannot deadlock."""
    return sorted(random.sample(range(ACCOUNTS), 2))


def transfer_statements(source: int, target: int) -> list[tuple[str, tuple[int, ...]]]:
    """Return a transfer's statements with their parameters: it reads one account, and updates two."""
    return [(BALANCE, (source,)), (ADD, (-1, source)), (ADD, (1, target))]
