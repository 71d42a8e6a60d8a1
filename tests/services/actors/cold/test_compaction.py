"""Followers forget what cold storage holds, and copies that need it take it from there. In one process, without Ray."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from tests.services.actors.compacting import begin, missing, restarted, run, trimmed, write
from tests.support.cold_system import ColdSystem, archiving_of
from tests.support.waiting import until

from raylite.actors.cold import catch_up, marker
from raylite.actors.follower.follower import Follower
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Unreachable
from raylite.protocol.quorum import Member
from raylite.protocol.replication import messages as m
from raylite.protocol.status import ActorStatus


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Followers are told soon."""
    monkeypatch.setattr(limits, "LOG_COMPACTION_DELAY_SECONDS", 0.1)
    monkeypatch.setattr(limits, "RESTART_WAIT_SECONDS", 0.0)


async def numbers(system: ColdSystem, actor: str, bookmark: Bookmark) -> list[object]:
    answer = await system.query(actor, "SELECT n FROM t ORDER BY n", bookmark=str(bookmark))
    return [row[0] for row in answer.results[0].rows]


@pytest.mark.slow
@pytest.mark.usefixtures("each_store")
def test_a_primary_without_files_is_rebuilt_from_cold_storage_and_what_followers_still_hold(
    tmp_path: Path,
) -> None:
    async def case(system: ColdSystem) -> None:
        await begin(system)
        place = await write(system, 10, 11)
        await restarted(system, "elsewhere")
        assert await numbers(system, "primary:shop", place) == list(range(12))
        assert await numbers(system, "primary:shop", await write(system, 12)) == list(range(13))

    run(tmp_path, case)


@pytest.mark.slow
def test_cold_storage_and_three_disks_of_followers_are_enough_for_all_that_was_acknowledged(
    tmp_path: Path,
) -> None:
    async def case(system: ColdSystem) -> None:
        await begin(system)
        place = await write(system, *range(10, 15))  # which cold storage does not have
        await system.end("primary:shop")
        for index in range(5):
            await system.end(f"follower:{index}")
        for lost in ("primary", "follower-1", "follower-3"):
            shutil.rmtree(tmp_path / lost)
        system.forget_connections()
        for index in (0, 2, 4):
            system.start_follower(index)
        system.start_primary()
        assert await numbers(system, "primary:shop", place) == list(range(15))
        system.start_replica("weur")
        for index in (1, 3):
            system.start_follower(index)
        place = await write(system, 15)
        assert await numbers(system, "replica:shop:weur", place) == list(range(16))

    run(tmp_path, case)


@pytest.mark.slow
def test_a_primary_uses_its_own_files_as_long_as_cold_storage_leads_on_from_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def restore_nothing(*_: object) -> None:
        raise AssertionError("the file that is there leads on")

    async def case(system: ColdSystem) -> None:
        _, place = await begin(system)
        await system.end("primary:shop")
        shutil.copytree(tmp_path / "primary", tmp_path / "old")
        system.forget_connections()
        primary = system.start_primary()
        place = await write(system, 10)
        await archiving_of(primary).upload_log_through(place)
        await trimmed(system, place)
        monkeypatch.setattr(catch_up, "restore", restore_nothing)
        await restarted(system, "old")
        assert await numbers(system, "primary:shop", place) == list(range(11))

    run(tmp_path, case)


@pytest.mark.slow
def test_replicas_that_are_new_or_far_behind_begin_with_what_cold_storage_holds(tmp_path: Path) -> None:
    async def case(system: ColdSystem) -> None:
        await begin(system)
        system.start_replica("weur")
        place = await write(system, 10)
        assert await numbers(system, "replica:shop:weur", place) == list(range(11))
        await system.end("replica:shop:weur")
        primary = await restarted(system, "primary")  # whose window begins here
        place = await write(system, 11)
        await archiving_of(primary).upload_log_through(place)
        await trimmed(system, place)
        system.start_replica("weur")
        place = await write(system, 12)
        assert await numbers(system, "replica:shop:weur", place) == list(range(13))

    run(tmp_path, case)


@pytest.mark.slow
@pytest.mark.usefixtures("each_store")
def test_a_follower_that_was_away_begins_where_the_others_do(tmp_path: Path) -> None:
    async def case(system: ColdSystem) -> None:
        primary, _ = await begin(system)
        await system.end("follower:4")
        place = await write(system, *range(10, 20))
        await archiving_of(primary).upload_log_through(place)
        await trimmed(system, place, 4)
        await restarted(system, "primary")  # whose window begins here
        place = await write(system, 20)
        system.start_follower(4)

        async def caught_up() -> bool:
            return (await missing(system, 4)).last_entry_position.sequence >= place.sequence

        await until(caught_up)
        for index in (0, 1):  # now its word counts
            await system.end(f"follower:{index}")
        assert await numbers(system, "primary:shop", await write(system, 21)) == list(range(22))

    run(tmp_path, case)


@pytest.mark.slow
def test_followers_that_restart_know_where_their_logs_begin(tmp_path: Path) -> None:
    async def case(system: ColdSystem) -> None:
        _, place = await begin(system)
        for index in range(5):
            await system.end(f"follower:{index}")
        system.forget_connections()
        for index in range(5):
            system.start_follower(index)
        assert (await missing(system, 0)).log_base_position.sequence >= place.sequence
        await restarted(system, "elsewhere")
        assert await numbers(system, "primary:shop", place) == list(range(10))

    run(tmp_path, case)


def test_a_follower_that_does_not_see_the_store_keeps_everything(tmp_path: Path) -> None:
    async def case(system: ColdSystem) -> None:
        system.start_primary()
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        place = await write(system, 1)
        (system.cold / marker.FIRST_OWNER_MARKER_NAME).unlink()
        member: Member = system.members.current[0]
        with pytest.raises(
            Unreachable, match="marker file that identifies raylite's cold storage was not found"
        ):
            await system.ask_follower(0, m.CompactLogRequest(system.database_id, member.incarnation, place))
        assert (await missing(system, 0)).log_base_position.sequence == 0
        follower = system.surroundings.services["follower:0"]
        assert isinstance(follower, Follower)
        assert any("cannot compact its journal" in one for one in (await follower.status()).problems)

    run(tmp_path, case)


@pytest.mark.slow
def test_without_the_store_a_primary_that_needs_it_says_so_and_opens_once_it_is_back(tmp_path: Path) -> None:
    async def case(system: ColdSystem) -> None:
        _, place = await begin(system)
        system.cold.rename(tmp_path / "away")
        primary = await restarted(system, "elsewhere")

        async def says_so() -> bool:
            found: ActorStatus = await primary.status()
            return any("cold storage" in one for one in found.problems)

        await until(says_so)
        with pytest.raises(Unreachable, match="cold storage"):
            await system.ask_once("primary:shop", "SELECT 1")
        (tmp_path / "away").rename(system.cold)
        assert await numbers(system, "primary:shop", place) == list(range(10))

    run(tmp_path, case)
