"""Concurrent calls of `connect` share calls to the registry."""

import asyncio

import pytest
from tests.support.registry import intercept

import raylite
from raylite.client import lookups
from raylite.protocol.errors import DatabaseNotFound, Unreachable
from raylite.runtime.ports.registry import FindEntries, LookUp

NAMES = [f"tenant-{number}" for number in range(6)]


@pytest.fixture(scope="module", autouse=True)
def system():
    with raylite.local():
        for name in NAMES:
            raylite.connect(name, create=True)
        yield


async def connect_all(names, **options):
    found = await asyncio.gather(
        *(raylite.connect_async(one, **options) for one in names), return_exceptions=True
    )
    return [type(one) if isinstance(one, BaseException) else one.name for one in found]


def test_only_the_first_and_the_unknown_names_are_looked_up_alone(monkeypatch):
    alone = []

    async def record(perform, operation):
        alone.append(operation.key)
        await asyncio.sleep(0.01)
        return await perform(operation)

    intercept(monkeypatch, LookUp, record)
    assert asyncio.run(connect_all([*NAMES, "missing"])) == [*NAMES, DatabaseNotFound]
    assert alone == [NAMES[0], "missing"]


def test_names_that_a_batch_lacks_are_created():
    names = [*NAMES, "new", "new", "other"]
    assert asyncio.run(connect_all(names, create=True)) == names


def test_batch_sees_the_renames_and_deletions_before_it():
    for name in "renamed", "deleted", "replaced":
        raylite.connect(name, create=True).execute("CREATE TABLE old (a)")
    raylite.rename_database("renamed", "later")
    raylite.delete_database("deleted")
    raylite.delete_database("replaced")
    raylite.connect("replaced", create=True).execute("CREATE TABLE new (a)")

    async def table_of(name):
        try:
            database = await raylite.connect_async(name)
        except DatabaseNotFound:
            return None
        return (await database.execute("SELECT name FROM sqlite_schema")).rows

    async def main():
        return await asyncio.gather(*map(table_of, ("missing", "renamed", "later", "deleted", "replaced")))

    assert asyncio.run(main()) == [None, None, [("old",)], None, [("new",)]]


def test_batch_has_a_limit(monkeypatch):
    sizes = []

    async def record(perform, operation):
        sizes.append(len(operation.keys))
        return await perform(operation)

    monkeypatch.setattr(lookups, "MAX_KEYS_PER_BATCH", 2)
    intercept(monkeypatch, FindEntries, record)
    assert asyncio.run(connect_all(NAMES)) == NAMES
    assert sorted(sizes) == [1, 2, 2]


def test_failed_batch_fails_no_lookup(monkeypatch):
    batches = []

    async def fail(_, operation):
        batches.append(operation.keys)
        raise Unreachable("the registry", "it is restarting")

    intercept(monkeypatch, FindEntries, fail)
    assert asyncio.run(connect_all(NAMES)) == NAMES
    assert batches == [tuple(NAMES[1:])]


def test_cancelled_sender_of_a_batch_fails_no_other_lookup(monkeypatch):
    tasks = []

    async def cancel_the_sender(perform, operation):
        tasks[1].get_loop().call_soon_threadsafe(tasks[1].cancel)
        await asyncio.sleep(0.05)
        return await perform(operation)

    async def main():
        tasks.extend(asyncio.create_task(raylite.connect_async(name)) for name in NAMES)
        await asyncio.wait(tasks)

    intercept(monkeypatch, FindEntries, cancel_the_sender)
    asyncio.run(main())
    assert [one.cancelled() or one.result().name for one in tasks] == [NAMES[0], True, *NAMES[2:]]
