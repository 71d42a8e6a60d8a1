"""Helpers for scripted tests, which lead a simulated system into states that random seeds rarely reach."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any

from tests.simulation.system.checker import CheckFailed
from tests.simulation.system.room import Scenario, play
from tests.simulation.system.system import Driver, System

from raylite.actors.follower.follower import Follower
from raylite.client.database import AsyncDatabase
from raylite.client.statements import AsyncPast
from raylite.protocol import errors
from raylite.protocol.operations import DeleteDatabase, UndeleteDatabase
from raylite.protocol.quorum import Member, Members
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform import machine
from raylite.runtime.ports.registry import RecoverDatabase, StartDrain


def played(scenario: Scenario, seed: int = 1, **options: Any) -> None:
    """Run a scenario, and fail with the exception that it raised."""
    found = play(seed, scenario, **options)
    details = "\n".join([f"seed {seed}", *found.noted, found.error])
    # An actor that a Python error ends can cause any symptom, so the checker's report then proves nothing.
    if found.checker and all(hasattr(errors, one.split(": ")[1]) for one in found.crashes):
        raise CheckFailed(found.checker, details)
    assert not found.error, details


def used(use: Callable[[System, Driver], Coroutine[Any, Any, None]], **options: Any) -> None:
    """Run `use` as a client program of a new system, and fail with the exception that it raised."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")
        await driver.start(use(system, driver))

    played(scenario, **options)


async def rows(database: AsyncDatabase | AsyncPast) -> list[int]:
    """Return the numbers in table t, sorted."""
    return [int(str(row[0])) for row in await database.prepare("SELECT n FROM t ORDER BY n").raw()]


async def insert(database: AsyncDatabase, number: int) -> None:
    await database.prepare("INSERT INTO t VALUES (?)").bind(number).run()


async def insert_many(database: AsyncDatabase, numbers: Iterable[int]) -> None:
    for number in numbers:
        await insert(database, number)


async def uploaded(database: AsyncDatabase, numbers: Iterable[int]) -> None:
    """Write each number and upload it in its own object."""
    for number in numbers:
        await insert(database, number)
        await database.span()


async def until(condition: Any, seconds: float = 60.0, *, pause: float = 0.001) -> None:
    """Wait in simulated time. The pause is constant, so that a scenario can act in a state that lasts only a moment."""
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(pause)


def core_of(system: System, name: str = "shop") -> Any:
    """Return the core of a database's primary, or None if there is none yet."""
    service = system.service(primary_actor_name(name))
    replicator = service.replicator if service else None
    return replicator.state_machine if replicator else None


def elsewhere(system: System, name: str = "shop") -> list[Member]:
    """Return the members of a database that are not on its primary's node."""
    node = system.actors[primary_actor_name(name)].node
    members: Members = core_of(system, name).members
    return [one for one in members.current if system.actors[one.follower].node is not node]


def give_up(system: System, follower: str, database: str) -> None:
    """Make a follower discard a database's log, as it does when the log is corrupt."""
    service = system.actors[follower].service
    assert isinstance(service, Follower)
    logs = service._log_store  # pyright: ignore[reportPrivateUsage]
    assert logs
    log = logs._logs[database]  # pyright: ignore[reportPrivateUsage]
    logs._apply_effects(log, log._discard_corrupt_log())  # pyright: ignore[reportPrivateUsage]


async def replace_primary(system, driver, database, event):
    """Cause an event that stops the primary of "shop", and return the database's handle afterwards."""
    name = primary_actor_name("shop")
    call = partial(driver.peers.registry.perform, seconds=90.0)
    actor, first = system.find(name)
    match event:
        case "crash":
            system.kill(actor.name)
        case "move":
            await database.move("weur")
        case "placement":
            await database.set_placement("shared" if actor.name == name else "dedicated")
        case "undelete":
            await call(DeleteDatabase(database="shop"))
            await call(UndeleteDatabase(database="shop"))
            database = await driver.connect("shop")
        case "drain":
            await call(StartDrain(actor.node.name))
            await asyncio.sleep(30)
        case "recovery":
            await database.span()
            for one in core_of(system).members.current[:3]:
                give_up(system, one.follower, database._executor.database_id)
            await call(RecoverDatabase("shop", ()))
        case _:
            assert event == "hibernation"
    await until(lambda: system.service(name) is not first)
    return database


async def took(work: Awaitable[object]) -> float:
    """Simulated seconds."""
    began = machine.boottime()
    await work
    return machine.boottime() - began


def returning(value):
    async def method(*_):
        return value

    return method
