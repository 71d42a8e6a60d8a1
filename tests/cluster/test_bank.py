"""Clients move money in transactions that read, decide and write, while their primary is killed again and again."""

from __future__ import annotations

import asyncio
import os
import random
import signal
from collections import Counter

import pytest
from tests.cluster.under_load import copies_agree
from tests.support.writers import send

import raylite
from raylite.protocol.system import primary_actor_name
from raylite.router.background import background

pytestmark = pytest.mark.ci

CLIENTS, ACCOUNTS, EACH = 32, 100, 50
SECONDS, PAUSE = float(os.environ.get("RAYLITE_BANK", "12")), 3.0


def test_no_money_is_lost_or_made_while_the_primary_is_killed_every_few_seconds(
    database: raylite.Database,
) -> None:
    database.exec(
        f"""
        CREATE TABLE account (id INTEGER PRIMARY KEY, money INTEGER NOT NULL CHECK (money >= 0));
        CREATE TABLE moved (id TEXT PRIMARY KEY);
        WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n WHERE id < {ACCOUNTS})
        INSERT INTO account SELECT id, {EACH} FROM n
        """
    )
    told: dict[str, str] = {}

    async def client(here: raylite.AsyncDatabase, number: int) -> None:
        chance, session = random.Random(number), here.with_session()
        for count in range(100_000):
            one, other = chance.sample(range(1, ACCOUNTS + 1), 2)
            name, wanted = f"{number}-{count}", chance.randrange(1, 30)
            try:
                async with session.transaction() as tx:
                    money = (
                        await tx.prepare("SELECT money FROM account WHERE id = ?").bind(one).first("money")
                    )
                    amount = min(wanted, int(str(money)))
                    change = tx.prepare("UPDATE account SET money = ? WHERE id = ?")
                    there = (
                        await tx.prepare("SELECT money FROM account WHERE id = ?").bind(other).first("money")
                    )
                    await tx.batch(
                        [
                            change.bind(int(str(money)) - amount, one),
                            change.bind(int(str(there)) + amount, other),
                        ]
                    )
                    await tx.prepare("INSERT INTO moved VALUES (?)").bind(name).run()
                told[name] = "done"
            except raylite.OutcomeUnknown:
                told[name] = "unknown"
            except raylite.Error:
                told[name] = "not done"

    async def look(here: raylite.AsyncDatabase) -> None:
        """Every snapshot that anybody is shown has all the money."""
        while True:
            found = await here.with_session().prepare("SELECT sum(money) AS n FROM account").first("n")
            assert found == ACCOUNTS * EACH
            await asyncio.sleep(0.01)

    async def serve() -> None:
        """Let each primary commit some transfers, however busy the machine is."""
        goal = Counter(told.values())["done"] + 25
        async with asyncio.timeout(60):
            await asyncio.sleep(PAUSE)
            while Counter(told.values())["done"] < goal:
                await asyncio.sleep(0.1)

    async def main() -> None:
        here = await raylite.connect_async(database.name)
        looking = asyncio.create_task(look(here))
        clients = [asyncio.create_task(client(here, number)) for number in range(CLIENTS)]
        for _ in range(int(SECONDS / PAUSE)):
            await serve()
            await send(primary_actor_name(database.name), signal.SIGKILL)
        await serve()
        for one in clients:
            one.cancel()
        await asyncio.gather(*clients, return_exceptions=True)
        assert not looking.done(), looking
        looking.cancel()
        moved = {str(row[0]) for row in await here.prepare("SELECT id FROM moved").raw()}
        done = {name for name, outcome in told.items() if outcome == "done"}
        assert not done - moved, "acknowledged and lost"
        assert not moved & {name for name, outcome in told.items() if outcome == "not done"}, (
            "refused and there"
        )
        assert await here.prepare("SELECT sum(money) AS n FROM account").first("n") == ACCOUNTS * EACH
        await copies_agree(here)
        print(Counter(told.values()))

    background.run(main())
