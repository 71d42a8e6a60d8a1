"""How drivers on a real Ray node find databases, and ask them: by name, by a policy of their own, by Ray's calls."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Sequence
from pathlib import Path

import cloudpickle
import pytest
from tests.cluster.reading import reads_its_own_writes

import raylite
from raylite.actors.cluster import ray_calls
from raylite.client import catalogue, lifecycle
from raylite.client.handles import open_database_handle
from raylite.client.runtime import Runtime
from raylite.policies.routing import Candidate
from raylite.protocol.errors import (
    ConstraintError,
    DatabaseExists,
    DatabaseNotFound,
    InvalidName,
    ParameterError,
    StatementError,
)
from raylite.protocol.routes import RouteChanges
from raylite.protocol.system import ROUTING_ACTOR_NAME
from raylite.router.background import background
from raylite.runtime.ports.registry import LookUp, RegistryClient

pytestmark = pytest.mark.ci


def test_names_are_checked_and_taken_once(system: Path) -> None:
    raylite.connect("taken", create=True)
    with pytest.raises(DatabaseExists):
        catalogue.create_database("taken")
    with pytest.raises(DatabaseNotFound):
        raylite.connect("nobody-made-this")
    for wrong in ("", "a b", "_registry", "x" * 65, "../x"):
        with pytest.raises(InvalidName):
            raylite.connect(wrong, create=True)


def test_without_connections_queries_travel_as_calls_of_ray(database: raylite.Database) -> None:
    async def runtime() -> Runtime:
        return Runtime(await asyncio.to_thread(lifecycle.settings), streams=False)

    calls = background.run(runtime())

    async def connect(region: str) -> raylite.AsyncDatabase:
        return open_database_handle(
            calls, await RegistryClient(ray_calls.call).perform(LookUp(database.name)), region
        )

    async def refused() -> None:
        here = await connect("weur")
        await here.exec("CREATE TABLE u (a INTEGER PRIMARY KEY)")
        insert = here.prepare("INSERT INTO u VALUES (?) RETURNING a, X'00ff' AS b")
        assert (await insert.bind(1).all()).results == [{"a": 1, "b": b"\0\xff"}]
        for wrong, kind in (
            (insert.bind(1), ConstraintError),
            (insert, ParameterError),
            (here.prepare("SELEC 1"), StatementError),
        ):
            with pytest.raises(kind):
                await wrong.all()

    try:
        reads_its_own_writes(connect)
        background.run(refused())
    finally:
        background.run(calls.close())


class Farthest:
    """A driver's own policy: the region that sorts last, the primary at the end."""

    def rank(self, caller_region: str, candidates: Sequence[Candidate]) -> list[Candidate]:
        return sorted(candidates, key=lambda one: (not one.primary, one.region), reverse=True)


def test_a_drivers_own_routing_policy_reaches_routers(database: raylite.Database) -> None:
    raylite.set_routing_policy(Farthest())

    async def served() -> str:
        async with asyncio.timeout(20):
            here = await raylite.connect_async(database.name, region="enam")
            while True:
                found = await here.with_session().prepare("SELECT 1").all()
                if found.meta.served_by_region == "weur":
                    return found.meta.served_by_region
                await asyncio.sleep(0.05)

    async def kept() -> bytes:
        """The policy in the table of the routing actor's next process."""
        os.kill(await ray_calls.call(ROUTING_ACTOR_NAME, "pid"), signal.SIGKILL)
        async with asyncio.timeout(30):
            while True:
                with contextlib.suppress(raylite.Error):
                    changes: RouteChanges = await ray_calls.call(ROUTING_ACTOR_NAME, "watch")
                    return changes.pickled_routing_policy or b""
                await asyncio.sleep(0.1)

    try:
        assert background.run(served()) == "weur"
        assert isinstance(cloudpickle.loads(background.run(kept())), Farthest)
    finally:
        raylite.set_routing_policy(None)
