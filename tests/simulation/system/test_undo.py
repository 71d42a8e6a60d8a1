"""An undo across crashes, moves and hibernation."""

import asyncio

import pytest
from tests.simulation.system.drains import hibernate
from tests.simulation.system.helpers import insert, rows, used
from tests.simulation.system.moves import PRIMARY, move
from tests.simulation.system.placement import created

from raylite.actors.features.undo.apply import UndoJob

pytestmark = pytest.mark.slow


async def make_mistake(database):
    await insert(database, 1)
    await database.prepare("DELETE FROM t").run()
    (commit,) = await database.commits(limit=1)
    await insert(database, 2)
    return commit.previous, commit.bookmark


@pytest.mark.parametrize("event", ["crash", "move"])
def test_undo_that_is_comparing_continues_at_the_next_primary(event):
    async def use(system, driver):
        database = await created(driver, "shop", placement="dedicated")
        points = await make_mistake(database)
        reached = asyncio.Event()
        archive = system.service(PRIMARY).archive_manager
        archive.run_on_past_states = lambda _: reached.set() or asyncio.sleep(1000)
        running = asyncio.create_task(database.undo(*points))
        await reached.wait()
        if event == "crash":
            system.kill(PRIMARY)
        else:  # a forced drain leaves the comparison running
            system.service(PRIMARY).drain_queries = lambda *_: asyncio.sleep(0, True)
            await move(system, driver)
        await running
        assert await rows(database) == [1, 2]

    used(use)


def test_undo_whose_response_is_lost_applies_once():
    async def use(system, driver):
        database = await created(driver, "shop", placement="dedicated")
        points = await make_mistake(database)
        dispatcher, reached = system.service(PRIMARY)._dispatcher, asyncio.Event()
        send = dispatcher._send_held_response
        dispatcher._send_held_response = lambda job, *rest: (
            reached.set() if isinstance(job, UndoJob) else send(job, *rest)
        )
        running = asyncio.create_task(database.undo(*points))
        await reached.wait()
        await database.prepare("UPDATE t SET n = 3 WHERE n = 1").run()  # a second undo would find no conflict
        system.kill(PRIMARY)
        undone = await running
        assert await rows(database) == [2, 3]
        assert await rows(await database.at(undone.previous)) == [2]
        assert await rows(await database.at(undone.bookmark)) == [1, 2]

    used(use)


def test_history_of_a_hibernating_database_can_be_listed_and_undone():
    async def use(system, driver):
        database = await created(driver, "shop")
        points = await make_mistake(database)
        commits = await database.commits()
        await hibernate(system, driver, "shop")
        assert await database.commits() == commits  # the entries of a wake change no data
        await hibernate(system, driver, "shop")
        await database.undo(*points)
        assert await rows(database) == [1, 2]

    used(use)
