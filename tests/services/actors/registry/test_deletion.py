"""A database is deleted: followers hold nothing of it, and no late message brings it back."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.services.system_cases import PRIMARY, run
from tests.support.local_system import LocalSystem
from tests.support.waiting import until

from raylite.actors.follower.follower import Follower
from raylite.actors.primary.primary import Primary
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import NotPrimary
from raylite.protocol.replication import messages as m


@pytest.mark.slow
def test_a_dropped_database_stays_dropped_through_restarts_and_late_messages(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        await system.query(PRIMARY, "INSERT INTO t VALUES (1, 'x')")
        copies = tmp_path / "databases" / system.database_id
        (copies / "primary").mkdir(parents=True)
        for index in range(5):
            assert await system.ask_follower(
                index, m.DeleteDatabaseLogRequest(system.database_id)
            ) == m.DeleteDatabaseLogReply(system.database_id)
        assert not copies.exists()
        primary = system.surroundings.services[PRIMARY]
        assert isinstance(primary, Primary)
        await until(lambda: is_over(primary))
        assert system.surroundings.left, "the primary's process ends, and is not started again"
        for index in range(5):
            await system.end(f"follower:{index}")
            follower = system.start_follower(index)
            member = system.members.current[index]
            late: list[m.FollowerRequest] = [
                m.CreateLogRequest(system.database_id),
                m.BootstrapLogRequest(system.database_id, member.incarnation, system.members),
                m.EpochPromiseRequest(system.database_id, member.incarnation, 1, 99, "dir"),
            ]
            for message in late:
                answer = await system.ask_follower(index, message)
                assert isinstance(answer, m.NoSuchLog)
                assert answer.is_database_deleted
            status = await follower.status()
            assert (status.databases, status.problems) == (0, ())

    run(tmp_path, case)


async def is_over(primary: Primary) -> bool:
    return (await primary.status()).state == "over"


def test_a_replica_of_an_earlier_database_of_that_name_gets_nothing_of_this_one(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        follower = system.surroundings.services["follower:0"]
        connection = await follower.dial(PRIMARY, lambda connection, payload: None)
        earlier = m.ReplicaSubscribeRequest(
            "another", "replica:shop:weur", "weur", empty_log_bookmark("another"), 0
        )
        with pytest.raises(NotPrimary):
            await connection.call(earlier, 2)
        connection.close()

    run(tmp_path, case)


@contextlib.contextmanager
def holding(path: Path) -> Generator[None]:
    """As a process does that uses the copy there."""
    directory = DatabaseDirectory.create_and_lock(path, 0)
    try:
        yield
    finally:
        directory.unlock()


def test_a_copy_in_use_is_left_alone_until_it_is_free(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        follower = system.surroundings.services["follower:0"]
        assert isinstance(follower, Follower)
        system.database_id = "another"
        used = tmp_path / "databases" / "another" / "primary"
        with holding(used):  # what else is deleted does not wait for that
            assert await system.ask_follower(0, m.DeleteDatabaseLogRequest("another")) == m.NoSuchLog(
                "another", 0, is_database_deleted=True
            )
        assert await system.ask_follower(
            0, m.DeleteDatabaseLogRequest("another")
        ) == m.DeleteDatabaseLogReply("another")
        assert not (tmp_path / "databases" / "another").exists()

    run(tmp_path, case)
