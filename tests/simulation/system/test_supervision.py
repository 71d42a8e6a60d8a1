"""An actor that is starting or making progress is not replaced, and processes start a few at a time."""

from __future__ import annotations

import asyncio

import pytest
from tests.simulation.system.helpers import insert, rows, until, used
from tests.simulation.system.placement import SHARED, ask, created, dedicated, guests, one_slot

from raylite.actors.registry.placement import dedicated as dedicated_pool
from raylite.actors.registry.supervision import restarts
from raylite.policies.failover import SILENT_PROCESS_SECONDS
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.restarts import RestartCause
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME
from raylite.runtime.ports.registry import Wake

ACTORS = ["primary:a", "replica:a:weur", "host:enam:0", ROUTING_ACTOR_NAME]


@pytest.fixture(autouse=True)
def reported(monkeypatch):
    """The restarts that the registry reports."""
    found = []
    monkeypatch.setattr(
        restarts, "actor_restart_listeners", [lambda one: found.append((one.actor, one.cause))]
    )
    return found


def with_actor(name, case):
    async def use(system, driver):
        database = await created(driver, "a", "weur")
        await until(lambda: name in system.actors and system.actors[name].up.is_set())
        # The registry may first move the routing actor away from the standby.
        await asyncio.sleep(30 if name == ROUTING_ACTOR_NAME else 1)
        await case(system, system.actors[name])
        await insert(database, 1)
        assert await rows(database) == [1]

    used(use, config=SHARED if name.startswith("host:") else DEFAULT_CONFIG)


async def seconds_until_replaced(system, name, limit=300):
    actor, began = system.actors[name], system.loop.now
    async with asyncio.timeout(limit):
        while system.actors.get(name) in (actor, None) or not system.actors[name].up.is_set():
            await asyncio.sleep(0.1)
    return system.loop.now - began


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("name", ACTORS[1:])
def test_actor_that_waits_for_a_cpu_is_not_replaced(name, reported):
    async def case(system, actor):
        actor.process.starve()
        await asyncio.sleep(45)
        actor.process.resume()
        await asyncio.sleep(5)
        assert (system.actors[name], reported) == (actor, [])

    with_actor(name, case)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["primary:a", "host:enam:0"])
def test_primary_leaves_a_process_that_long_waits_for_a_cpu(name, reported):
    async def case(system, actor):
        actor.process.starve()
        await asyncio.sleep(SILENT_PROCESS_SECONDS - 1)
        assert system.find("primary:a")[0] is actor
        await until(lambda: (system.find("primary:a") or [actor])[0].node is not actor.node, 10)
        assert reported == []

    with_actor(name, case)


@pytest.mark.parametrize(("name", "seconds"), [*zip(ACTORS, (8, 20, 8, 8), strict=True)])
def test_stopped_actor_is_replaced(name, seconds, reported):
    async def case(system, actor):
        actor.process.pause()
        await seconds_until_replaced(system, name, seconds)
        assert reported == [(name, RestartCause.HUNG)]

    with_actor(name, case)


@pytest.mark.release
def test_actor_that_never_responds_is_replaced_late_and_its_successor_later():
    async def case(system, _):
        for factor in (1, 2):
            system.actors["host:enam:0"].process.starve()
            assert (
                0
                < await seconds_until_replaced(system, "host:enam:0")
                - factor * limits.ACTOR_START_TIMEOUT_SECONDS
                < 10
            )
            await asyncio.sleep(2)

    with_actor("host:enam:0", case)


@pytest.mark.slow
@pytest.mark.parametrize("is_everywhere", [False, True])
def test_silent_node_is_lost_only_if_another_node_responds(is_everywhere, reported):
    async def case(system, actor):
        starved = [
            one.process
            for name, one in system.actors.items()
            if one is actor or (name.startswith("follower:") and (is_everywhere or one.node is actor.node))
        ]
        for process in starved:
            process.starve()
        await asyncio.sleep(20)
        for process in starved:
            process.resume()
        assert not reported
        assert (system.find("primary:a")[0].node is actor.node) == is_everywhere

    with_actor("host:enam:0", case)


@pytest.mark.release
def test_forks_succeed_while_every_process_starts_slowly(reported):
    async def use(system, driver):
        template = await created(driver, "template", "auto")
        await insert(template, 0)
        system.start_seconds = (40, 50)
        for number, placement in enumerate(["dedicated", "shared", "dedicated"], 1):
            fork = await template.fork(f"tenant{number}", placement=placement)
            await fork.prepare("INSERT INTO t VALUES (?)").bind(number).run(timeout=300)
            assert await rows(fork) == [0, number]
        await asyncio.sleep(120)
        assert all(system.actors[name].up.is_set() for name in dedicated(system))
        assert (len(dedicated(system)), reported) == (12, [])

    used(use)


@pytest.mark.slow
def test_few_processes_start_at_a_time_and_primaries_go_first(reported):
    async def use(system, driver):
        dedicated_pool.CONCURRENT_STARTS_PER_NODE = 1
        names, width = [f"db{number}" for number in range(10)], len(system.nodes)
        for name in names:
            await driver.entry(name)
        system.start_seconds = (5, 6)
        wakes = asyncio.gather(*(ask(driver, Wake(name)) for name in names))
        most = 0
        while len(dedicated(system)) < 4 * len(names):
            most = max(most, sum(not system.actors[name].up.is_set() for name in dedicated(system)))
            await asyncio.sleep(0.1)
        await wakes
        order = [name.partition(":")[0] for name in system.actors if name in dedicated(system)]
        # The last primary and the first replica can get their slots together.
        assert (most, order[: len(names) + 1].count("primary"), reported) == (width, len(names), [])

    used(use, config=Config(placement="dedicated"))


@pytest.mark.slow
def test_new_registry_starts_the_actors_that_waited_for_their_turn():
    async def use(system, driver):
        system.start_seconds = (5, 6)
        await driver.entry("a")
        await ask(driver, Wake("a"))
        assert dedicated(system) == ["primary:a"]
        system.kill(REGISTRY_ACTOR_NAME)
        await until(lambda: len(dedicated(system)) == 4)

    used(use)


@pytest.mark.slow
def test_database_wakes_in_a_host_once_there_are_more_databases_than_slots():
    async def use(system, driver):
        one_slot()
        database = await created(driver, "a")
        assert dedicated(system) == ["primary:a"]
        await driver.entry("b")
        await until(lambda: not dedicated(system))
        await insert(database, 1)
        assert (dedicated(system), [*guests(system)]) == ([], ["primary:a"])

    used(use, rest_seconds=5.0)


@pytest.mark.slow
def test_fork_waits_while_its_template_wakes_in_a_slowly_starting_host():
    async def use(system, driver):
        await driver.entry("template")
        system.start_seconds = (25, 30)
        template = await driver.connect("template")
        fork = await template.fork("tenant")
        assert await fork.prepare("SELECT count(*) FROM sqlite_schema").raw() == [[0]]

    used(use, config=SHARED)
