"""Followers miss a primary that falls silent, and tell the registry."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from tests.services.system_cases import PRIMARY, run
from tests.support.local_system import LocalSystem
from tests.support.waiting import until

from raylite.actors.follower.journal import Journal
from raylite.actors.follower.ownership import OWNER_FILE, JournalOwner
from raylite.actors.service.service import ActorService
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt, ForeignDirectory
from raylite.protocol.replication import messages as m
from raylite.runtime.platform.machine import boottime


@pytest.mark.slow
def test_followers_report_a_primary_that_ended_without_a_word(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        await system.query(PRIMARY, "INSERT INTO t VALUES (1, 'before')")
        primary = system.surroundings.services[PRIMARY]
        await ActorService.stop(primary)  # as when its process is stopped: no lease is released

        async def is_reported() -> bool:
            return system.surroundings.missing.count(system.database_id) >= 5

        await until(is_reported, 15)

    run(tmp_path, case)


@pytest.mark.slow
def test_followers_forget_a_primary_whose_database_is_gone(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        system.surroundings.gone.add(system.database_id)
        await system.query(PRIMARY, "INSERT INTO t VALUES (1, 'before')")
        await ActorService.stop(system.surroundings.services[PRIMARY])

        async def is_reported() -> bool:
            return len(system.surroundings.missing) >= 5

        await until(is_reported, 15)
        last = boottime()

        async def would_be_reported_again() -> bool:
            return boottime() - last > 2 * limits.MIN_LEADER_LEASE_SECONDS

        await until(would_be_reported_again, 15)
        assert len(system.surroundings.missing) == 5

    run(tmp_path, case)


def test_a_follower_in_anothers_directory_answers_nothing_and_says_why(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        await system.query(PRIMARY, "INSERT INTO t VALUES (1, 'before')")
        await system.end("follower:4")
        (tmp_path / "follower-4").rename(tmp_path / "kept")
        shutil.copytree(tmp_path / "follower-3", tmp_path / "follower-4")
        wrong = system.start_follower(4)
        connection = await wrong.dial("follower:4")
        with pytest.raises(ForeignDirectory):
            await connection.call(m.LogStatusRequest(system.database_id), 5)
        connection.close()
        assert "follower:3" in (await wrong.status()).problems[0]
        await system.query(PRIMARY, "INSERT INTO t VALUES (2, 'without it')")

    run(tmp_path, case)


@pytest.mark.slow
def test_a_follower_that_is_ended_while_it_starts_leaves_its_journal_to_the_next_one(tmp_path: Path) -> None:
    """A thread went on to take the journal's lock, and kept it for as long as the process lived."""

    async def case() -> None:
        system = LocalSystem(tmp_path)
        for turn in range(12):
            await asyncio.sleep(0)
            follower = system.start_follower(0)
            await asyncio.sleep(0.001 * turn)
            await follower.stop()
            place = tmp_path / "follower-0"
            journal = await asyncio.to_thread(
                Journal.open, place, JournalOwner(follower.name, "system"), lock_seconds=0
            )
            journal.close()

    asyncio.run(case())


def test_a_follower_whose_directory_does_not_say_whose_it_is_answers_nothing_and_says_why(
    tmp_path: Path,
) -> None:
    async def case(system: LocalSystem) -> None:
        await system.end("follower:4")
        (tmp_path / "follower-4" / OWNER_FILE).write_bytes(b"damaged")
        wrong = system.start_follower(4)
        connection = await wrong.dial("follower:4")
        with pytest.raises(Corrupt):
            await connection.call(m.LogStatusRequest(system.database_id), 5)
        connection.close()
        assert OWNER_FILE in (await wrong.status()).problems[0]
        await system.query(PRIMARY, "INSERT INTO t VALUES (1, 'without it')")

    run(tmp_path, case)
