"""Increments by `db.call` beside the random workload: N committed increments must return 1 to N."""

from __future__ import annotations

import asyncio
import contextlib
from random import Random

from tests.simulation.system import function_processes
from tests.simulation.system.checker import CheckFailed
from tests.simulation.system.system import REGIONS, System
from tests.simulation.system.workload import Violation, prepared

from raylite.protocol import limits
from raylite.protocol.errors import ConstraintError, Error
from raylite.runtime.platform import machine

SHARE = 0.5
"""The share of runs that have callers."""
ROUNDS = 12
CALM_SECONDS = 20.0
"""Covers a takeover that waits for restarted followers."""
FINAL_SECONDS = 90.0
SCHEMA = (
    "CREATE TABLE IF NOT EXISTS counter (id INTEGER PRIMARY KEY, n INTEGER)",
    "INSERT OR IGNORE INTO counter VALUES (1, 0)",
    "CREATE TABLE IF NOT EXISTS increments (n INTEGER, number INTEGER)",
)
ENDINGS = {"return": 20, "raise": 2, "rollback": 1, "abort": 2, "slow": 1, "hang": 1}
"""How a function ends after its writes, with weights. Only `return` and `slow` keep them."""
ROLLBACKS = ("abort", "hide abort")
"""The endings that make SQLite roll back the writes of every call in the group."""
RIVAL_ENDINGS = {"return": 3, "abort": 1, "hide abort": 1}
RIVAL_SHARE = 0.5
"""The share of rounds whose calls use `RIVAL_ENDINGS`."""
LATE_SHARE = 0.5
"""The share of calls that reach their process late, as on a busy machine. Responses are late a tenth as often."""


def increment(tx, number, ending="return"):
    n = tx.prepare("SELECT n FROM counter").first("n") + 1
    tx.execute("UPDATE counter SET n = ?", (n,))
    tx.execute("INSERT INTO increments VALUES (?, ?)", (n, number))
    if ending == "raise":
        raise LookupError(number)
    if ending == "rollback":
        tx.rollback()
        return None
    if ending == "abort":  # SQLite rolls back the whole group
        tx.execute("INSERT OR ROLLBACK INTO counter VALUES (1, 0)")
    if ending == "hide abort":
        with contextlib.suppress(ConstraintError):
            tx.execute("INSERT OR ROLLBACK INTO counter VALUES (1, 0)")
    if ending == "slow":
        machine.current_machine.sleep(1.5 * limits.FUNCTION_GROUP_COMMIT_WAIT_SECONDS)
    if ending == "hang":
        machine.current_machine.new_threading_event().wait()
    return n


async def create_counter(driver, name):
    database = await prepared(driver, name)
    while True:
        try:
            await database.batch(SCHEMA, timeout=10.0)
        except Error:
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        else:
            return database


class Callers:
    """Calls functions on a database, alone and in crowds, from a driver of its own. The seed decides whether.

    The calls of a crowd share a transaction, and some roll it back. The functions' processes are sometimes late.

    Args:
        system: The system.
        name: The database.
        calm: No fault may make a call fail.

    Attributes:
        returned: The value that each successful increment returned, by its number.
        unknown: The numbers of the increments that may have been committed.
    """

    def __init__(self, system: System, name: str, *, calm: bool = False, share: float = SHARE) -> None:
        self._system, self._name, self._calm = system, name, calm
        self._chance = Random(f"callers {system.seed}")
        self._scheduler = Random(f"scheduler {system.seed}")
        self.returned: dict[int, int] = {}
        self.unknown: set[int] = set()
        self._numbers = 0
        self.is_on = self._chance.random() < share

    async def run(self) -> None:
        if self.is_on:
            function_processes.lateness = self._lateness
            driver = self._system.driver("caller", self._chance.choice(REGIONS))
            await driver.start(self._run(driver))

    async def check(self) -> None:
        """Compare the database with what the callers were told. Call this once the database is healthy."""
        if self.is_on:
            driver = self._system.driver("counter's auditor", "weur")
            await asyncio.wait_for(driver.start(self._check(driver)), FINAL_SECONDS)

    async def _run(self, driver) -> None:
        database, chance = await create_counter(driver, self._name), self._chance
        session = database.with_session()
        for _ in range(ROUNDS):
            endings = RIVAL_ENDINGS if chance.random() < RIVAL_SHARE else ENDINGS
            crowd = [self._call(database, endings) for _ in range(chance.choice((0, 1, 3, 8)))]
            await asyncio.gather(self._call(session, endings), *crowd, self._kill_process())
            await asyncio.sleep(8.0 if chance.random() < 0.05 else chance.uniform(0, 1))

    def _lateness(self, is_idle: bool) -> float:
        """Return a delay. Most delays are close to the time for which a group accepts further calls."""
        chance = self._scheduler
        if chance.random() >= (LATE_SHARE if is_idle else LATE_SHARE / 10):
            return 0.0
        if not self._calm and chance.random() < 0.03:
            return limits.FUNCTION_GROUP_COMMIT_WAIT_SECONDS * chance.uniform(0.8, 1.2)
        return limits.SLOW_QUERY_THRESHOLD_SECONDS * (
            1 + chance.choice((-1, 1)) * 10 ** chance.uniform(-4, 0)
        )

    async def _kill_process(self) -> None:
        if not self._calm and self._chance.random() < 0.1:
            await asyncio.sleep(self._chance.uniform(0, 0.1))
            if function_processes.started:
                function_processes.started[-1].kill()

    async def _call(self, handle, endings) -> None:
        self._numbers += 1
        number, (ending,) = self._numbers, self._chance.choices([*endings], [*endings.values()])
        if self._calm and ending in ("slow", "hang"):  # they delay the other workloads
            ending = "return"
        seconds = CALM_SECONDS if self._calm else self._chance.choices((30.0, 0.1), (9, 1))[0]
        try:
            found = await handle.call(increment, number, ending, timeout=2.0 if ending == "hang" else seconds)
        except LookupError as error:
            if (ending, error.args) != ("raise", (number,)):
                raise Violation(f"call {number} got the exception of another: {error!r}") from error
        except Error as error:
            if self._calm and not (ending in ROLLBACKS and isinstance(error, ConstraintError)):
                raise Violation(f"call {number} failed: {error}") from error
            if error.may_have_applied and ending in ("return", "slow"):
                self.unknown.add(number)
        else:
            if ending in ("return", "slow"):
                self.returned[number] = found
            elif (ending, found) != ("rollback", None):
                raise Violation(f"call {number} returned {found!r}, but had to {ending}")

    async def _check(self, driver) -> None:
        database = await create_counter(driver, self._name)
        while True:
            try:
                counter, increments = await database.batch(
                    ["SELECT n FROM counter", "SELECT number, n FROM increments ORDER BY n"]
                )
                break
            except Error:
                await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        applied = dict(increments.rows)
        if lost := sorted(self.returned.keys() - applied.keys()):
            raise CheckFailed("acknowledged calls are stored", f"missing: {lost}")
        if [n for _, n in increments.rows] != [*range(1, counter.rows[0][0] + 1)]:
            raise Violation(f"the increments are not 1 to {counter.rows[0][0]}: {increments.rows}")
        if len(applied) != len(increments):
            raise Violation(f"a call was committed more than once: {increments.rows}")
        if {number: n for number, n in applied.items() if number not in self.unknown} != self.returned:
            raise Violation(f"calls returned {self.returned}, but the database has {applied}")
