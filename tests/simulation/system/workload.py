"""What programs do with a simulated system, and what they were told: held against what is there in the end."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Container, Iterator
from datetime import UTC, datetime
from itertools import islice
from random import Random

from tests.simulation.system.system import REGIONS, Driver

from raylite.client.database import AsyncDatabase
from raylite.client.sessions import AsyncSession
from raylite.client.statements import AsyncStatement
from raylite.protocol import limits
from raylite.protocol.errors import DatabaseNotFound, Error, OutcomeUnknown, PartlyApplied, TransactionLost
from raylite.protocol.operations import DeleteDatabase, SetPlacement
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform import machine
from raylite.runtime.ports.registry import RecoverDatabase

TABLE = "CREATE TABLE IF NOT EXISTS t (n INTEGER, pad AS (zeroblob(999 + 0 * n)) STORED)"
"""A page has few rows, so most are not written again."""
PLACES = "CREATE TABLE IF NOT EXISTS places (place INTEGER, n INTEGER)"
"""Each transaction takes the next place after those that it has found taken."""
SECOND = 1_000_000
"""Between the two numbers of a batch."""


CALM_SECONDS = 4.0


class Violation(AssertionError):
    """A promise is broken."""


class Ledger:
    """What was told of writes to one database, each of a number of its own. refused: certainly not applied."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.acknowledged: set[int] = set()
        self.refused: set[int] = set()
        self.unknown: set[int] = set()
        self.snapshots: Counter[str] = Counter()

    def check(self, found: list[int], of: str, seen: frozenset[int] | set[int]) -> None:
        """Raises `Violation` unless these rows can be what there is, for somebody who has seen those numbers."""
        there = Counter(found)
        wrong = {
            "lost": seen - there.keys(),
            "applied though refused": self.refused & there.keys(),
            "applied more than once": {number for number, times in there.items() if times > 1},
        }
        for what, numbers in wrong.items():
            if numbers:
                raise Violation(f"{of} of {self.name}: {what}: {sorted(numbers)[:10]}")


async def prepared(driver: Driver, name: str) -> AsyncDatabase:
    """The database of this name with its table, however long that takes."""
    database = await driver.connect(name)
    while True:
        try:
            await database.batch([database.prepare(TABLE), database.prepare(PLACES)], timeout=10.0)
        except Error:
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        else:
            return database


async def use_sessions(
    driver: Driver,
    ledger: Ledger,
    numbers: Iterator[int],
    chance: Random,
    rest: float,
    *,
    calm: bool,
    takeover_seconds: float = 0.0,
    kills_replicas: bool = False,
) -> None:
    """Writes and reads in sessions that wander between regions. rest: now and then nobody asks for so long.

    calm: nothing happens that may keep a query from being answered soon; else some writes have too little time.
    takeover_seconds: how much longer a query of a calm run may take, because a takeover waits for followers.
    kills_replicas: even a calm run may lose a read-only transaction, whose snapshot ends with its replica.
    """
    seconds = CALM_SECONDS + takeover_seconds if calm else 10.0

    async def write(session: AsyncSession, both: list[int]) -> None:
        insert = session.prepare("INSERT INTO t VALUES (?)")
        enough = calm or chance.random() < 0.8
        try:
            await session.batch([insert.bind(one) for one in both], timeout=seconds if enough else 0.1)
        except Error as error:
            if calm:
                raise
            unknown = isinstance(error, OutcomeUnknown | PartlyApplied)
            (ledger.unknown if unknown else ledger.refused).update(both)
        else:
            ledger.acknowledged.update(both)

    async def read_primary() -> None:
        """A read on the primary sees every write that was acknowledged before the read began."""
        acknowledged = frozenset(ledger.acknowledged)
        try:
            found = await _rows(databases[0].prepare("SELECT n FROM t"), seconds)
        except Error:
            if calm:
                raise
        else:
            ledger.check(found, "the primary", acknowledged)

    async def transact(session: AsyncSession, both: list[int]) -> None:
        """Reads, decides and writes."""
        takes_back, speculative = chance.random() < 0.2, both[0] % 2 == 0
        try:
            async with session.transaction(speculative=speculative) as tx:
                place = await tx.prepare("SELECT count(*) AS n FROM places").first("n", timeout=seconds)
                add, insert = (
                    tx.prepare("INSERT INTO places VALUES (?, ?)"),
                    tx.prepare("INSERT INTO t VALUES (?)"),
                )
                await add.bind(place, both[0]).run(timeout=seconds)
                found = await _rows(tx.prepare("SELECT n FROM t"), seconds)
                if not speculative:
                    ledger.check(found, "a transaction", seen)
                for one in both:
                    await insert.bind(one).run(timeout=seconds)
                if takes_back:
                    await tx.rollback()
                    ledger.refused.update(both)
        except Error as error:
            if calm:
                raise
            (ledger.unknown if isinstance(error, OutcomeUnknown) else ledger.refused).update(both)
        else:
            ledger.check(found, "a finished transaction", seen)
            seen.update(found)
            if not takes_back:
                ledger.acknowledged.update(both)

    await prepared(driver, ledger.name)
    databases = [await driver.connect(ledger.name, region) for region in REGIONS]
    session, seen = databases[0].with_session(), set[int]()
    for number in numbers:
        kinds = ("write", "batch", "crowd", "read", "wander", "transaction", "snapshot")
        kind = chance.choices(kinds, (5, 1, 1, 3, 1, 2, 2))[0]
        anywhere = kind == "snapshot" and number % 3 > 0
        try:
            if kind == "read":
                found = await _rows(session.prepare("SELECT n FROM t"), seconds)
                ledger.check(found, "a session", seen)
                seen |= set(found)
            elif kind == "snapshot":
                if number % 3 == 2:  # the bookmark reaches a distant replica before the write does
                    await write(writer := databases[0].with_session(session.bookmark), [number])
                    seen |= ledger.acknowledged & {number}
                    session = databases[-1].with_session(writer.bookmark)
                await _read_snapshot(session, ledger, seen, chance.uniform(0, 1), seconds, anywhere=anywhere)
            elif kind == "wander":
                session = chance.choice(databases).with_session(session.bookmark)
            elif kind == "crowd":
                crowd = [number, *islice(numbers, chance.randrange(1, 6))]
                writes = [write(databases[0].with_session(), [one]) for one in crowd]
                await asyncio.gather(*writes, *(read_primary() for _ in crowd[:3]))
            else:
                both = [number] if kind == "write" else [number, number + SECOND]
                await (transact if kind == "transaction" else write)(session, both)
                seen |= ledger.acknowledged.intersection(both)
        except Error as error:
            if calm and not (kills_replicas and anywhere and isinstance(error, TransactionLost)):
                raise Violation(f"{ledger.name}: a {kind} failed: {error}") from error
        await asyncio.sleep(rest if chance.random() < 0.05 else chance.uniform(0, 0.2))


async def _read_snapshot(
    session: AsyncSession, ledger: Ledger, seen: set[int], pause: float, seconds: float, *, anywhere: bool
) -> None:
    """Check that a read-only transaction sees one state, with what its session or, at the primary, anyone saw."""
    earlier = {*seen} if anywhere else seen | ledger.acknowledged
    try:
        async with session.transaction(read_only=True, anywhere=anywhere) as tx:
            found = await _rows(tx.prepare("SELECT n FROM t"), seconds)
            ledger.check(found, "a read-only transaction", earlier)
            seen.update(found)
            await asyncio.sleep(pause)
            if await _rows(tx.prepare("SELECT n FROM t"), seconds) != found:
                raise Violation(f"a read-only transaction of {ledger.name} saw two states")
    except Error as error:
        ledger.snapshots[type(error).__name__] += 1
        raise
    ledger.snapshots["kept"] += 1
    ledger.snapshots["at a replica"] += bool(tx._executor._replica)


class Traveller:
    """Alone with one database, goes back in its time: reads what was, restores it, forks it, verifies it.

    known: states that it has seen, with their bookmarks and, if nothing was written for a while, a time in it.
    damaged: the databases of which a fault has damaged a file. A primary may report that it took such a file over.
    """

    def __init__(self, driver: Driver, name: str, chance: Random, damaged: Container[str] = ()) -> None:
        self._driver, self._name, self._chance, self._damaged = driver, name, chance, damaged
        self._known: list[tuple[str, float, list[int]]] = []
        self.done: Counter[str] = Counter()

    async def run(self, steps: int) -> None:
        """So many steps."""
        database = await prepared(self._driver, self._name)
        state = await self._look(database)
        for number in range(steps):
            bookmark, time, then = self._chance.choice(self._known)
            kind = self._chance.choice(("write", "write", "past", "restore", "fork", "verify"))
            may_be = [state]
            try:
                if kind == "write":
                    may_be.append([*state, number])
                    await database.prepare("INSERT INTO t VALUES (?)").bind(number).run(timeout=10.0)
                    may_be = may_be[1:]
                elif kind == "past":
                    when = (
                        datetime.fromtimestamp(time, UTC)
                        if time and self._chance.random() < 0.5
                        else bookmark
                    )
                    past = await database.at(when, anywhere=self._chance.random() < 0.5)
                    self._same(await _rows(past.prepare("SELECT n FROM t")), [then], f"the past at {when}")
                elif kind == "restore":
                    may_be.append(then)
                    await self._restore_under_snapshot(database, bookmark, state, then)
                    may_be = may_be[1:]
                elif kind == "fork":
                    await self._fork(database, f"{self._name}-{number}", bookmark, then)
                else:
                    problems = (await database.verify()).problems
                    if self._name in self._damaged:
                        problems = [one for one in problems if "took over a damaged file" not in one]
                    if problems:
                        raise Violation(f"cold storage of {self._name}: {problems}")
                self.done[kind] += 1
            except OutcomeUnknown:
                pass
            except Error:
                may_be = may_be[:1]
            state = await self._look(database)
            self._same(state, may_be, f"{self._name} after {kind}")
            await asyncio.sleep(self._chance.uniform(0, 0.5))

    async def _restore_under_snapshot(
        self, database: AsyncDatabase, bookmark: str, now: list[int], then: list[int]
    ) -> None:
        """Restore while a replica's transaction is open. Only the session's next transaction may see that."""

        async def expect(tx, state):
            with contextlib.suppress(Error):
                self._same(await _rows(tx.prepare("SELECT n FROM t")), [state], "a snapshot beside a restore")
                return True

        session = database.with_session(self._known[-1][0])
        before, after = (session.transaction(read_only=True, anywhere=True) for _ in range(2))
        try:
            has_begun = await expect(before, now)
            session.see((await database.restore(bookmark)).bookmark)
            await expect(after, then)
            if has_begun:
                await expect(before, now)
        finally:
            before._leave()
            after._leave()

    async def _fork(self, database: AsyncDatabase, name: str, bookmark: str, then: list[int]) -> None:
        fork = await database.fork(name, bookmark)
        found = await _rows(fork.prepare("SELECT n FROM t"))
        self._same(found, [then], f"fork {name}")

    async def _look(self, database: AsyncDatabase) -> list[int]:
        """What there is now, however long it takes to hear it; from here on that is known."""
        while True:
            session = database.with_session("first-primary")
            try:
                found = await _rows(session.prepare("SELECT n FROM t"))
            except Error:
                await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
            else:
                time = 0.0
                if self._chance.random() < 0.15:  # clocks are set by messages, which travel
                    await asyncio.sleep(1.0)
                    time = machine.wall_seconds()
                    await asyncio.sleep(1.0)
                self._known.append((session.bookmark, time, found))
                return found

    def _same(self, found: list[int], may_be: list[list[int]], what: str) -> None:
        if found not in may_be:
            raise Violation(f"{what}: {found}, and not {' or '.join(map(str, may_be))}")


async def _rows(statement: AsyncStatement, seconds: float = 10.0) -> list[int]:
    return [int(str(row[0])) for row in await statement.raw(timeout=seconds)]


async def come_and_go(driver: Driver, name: str, chance: Random, times: int) -> None:
    """Makes a database, writes, deletes it, and begins again under the same name: it is empty each time."""
    for number in range(times):
        database = await prepared(driver, name)
        with contextlib.suppress(Error):
            found = await _rows(database.prepare("SELECT n FROM t"))
            if set(found) - {number}:
                raise Violation(f"{name} has {found} of a database that was deleted before")
            await database.prepare("INSERT INTO t VALUES (?)").bind(number).run(timeout=10.0)
        await asyncio.sleep(chance.uniform(0, 2))
        while True:
            try:
                await driver.peers.registry.perform(DeleteDatabase(database=name), seconds=10.0)
            except DatabaseNotFound:
                break
            except Error:
                await asyncio.sleep(limits.RETRY_DELAY_SECONDS)


async def replace_followers(
    driver: Driver, name: str, followers: list[str], chance: Random, times: int
) -> None:
    """Has an operator put other followers in the place of some, and take the database for lost, which it never is."""
    for _ in range(times):
        await asyncio.sleep(chance.uniform(0.5, 3))
        with contextlib.suppress(Error):
            await driver.peers.registry.perform(RecoverDatabase(name, ()), seconds=20.0)
            raise Violation(f"{name} was rebuilt though a quorum had it")
        with contextlib.suppress(Error):
            follower = chance.choice(followers)
            await driver.peers.call(primary_actor_name(name), "replace_follower", follower, "", seconds=20.0)


async def check(driver: Driver, ledger: Ledger) -> None:
    """Every write has the outcome that its client was told, and all copies are the same."""
    session = (await driver.connect(ledger.name)).with_session("first-primary")
    found = await _rows(session.prepare("SELECT n FROM t"))
    ledger.check(found, "the end", ledger.acknowledged)
    places = [row[0] for row in await session.prepare("SELECT place FROM places ORDER BY place").raw()]
    if places != [*range(len(places))]:
        raise Violation(f"{ledger.name}: transactions did not come one after the other: {places}")
    for number in ledger.unknown:
        other = number + SECOND
        if other in ledger.unknown and (number in found) != (other in found):
            raise Violation(f"{ledger.name} has half of the batch of {number}")
    for region in REGIONS:
        copy = (await driver.connect(ledger.name, region)).with_session(session.bookmark)
        there = await _rows(copy.prepare("SELECT n FROM t"))
        if there != found:
            raise Violation(f"{ledger.name} has {there} in {region}, and its primary {found}")


async def move(driver: Driver, name: str, chance: Random, times: int) -> None:
    """Move a database from a host to dedicated actors and back, while it is in use."""
    for number in range(times):
        await asyncio.sleep(chance.uniform(0.5, 5))
        with contextlib.suppress(Error):
            await driver.peers.registry.perform(
                SetPlacement(("dedicated", "shared")[number % 2], database=name), seconds=10.0
            )


async def visit_tenants(driver: Driver, tenants: list[Ledger], chance: Random, times: int) -> None:
    """Write to more databases than the hosts can keep open."""
    for number in range(times):
        ledger = chance.choice(tenants)
        database = await prepared(driver, ledger.name)
        try:
            await database.prepare("INSERT INTO t VALUES (?)").bind(number).run(timeout=10.0)
        except Error as error:
            (ledger.unknown if isinstance(error, OutcomeUnknown) else ledger.refused).add(number)
        else:
            ledger.acknowledged.add(number)
        await asyncio.sleep(chance.uniform(0, 1))


async def check_tenant(driver: Driver, ledger: Ledger) -> None:
    """Check that a tenant's database has its own writes, and no other tenant's."""
    database = await prepared(driver, ledger.name)
    while True:
        with contextlib.suppress(Error):
            found = await _rows(database.prepare("SELECT n FROM t"))
            break
        await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
    ledger.check(found, "the end", ledger.acknowledged)
    if foreign := set(found) - ledger.acknowledged - ledger.unknown:
        raise Violation(f"{ledger.name} has rows that were never written to it: {sorted(foreign)}")
