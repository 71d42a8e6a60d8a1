"""A deleted database: what followers say of it, what its primary makes of that, and who is told."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest

from raylite.actors.core import follower as core
from raylite.actors.core import leader as lead
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_effects import StoreDatabaseDeleted
from raylite.actors.core.log_index import LogIndex
from raylite.actors.core.primary import PrimaryPhase, PrimaryStateMachine
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.lifecycle.removal import FollowerDataRemover
from raylite.actors.storage.directory import (
    DatabaseDirectory,
    remove_database_directories,
    remove_unused_directories,
)
from raylite.actors.storage.files import RealFileSystem
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Unreachable
from raylite.protocol.query import Answer, Failure, Query, Rows, StatementMeta, Value
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.runtime.platform import machine

MEMBERS = Members(tuple(Member(f"follower:{n}", f"i{n}") for n in range(5)))
ORIGIN = empty_log_bookmark("db")


def replies(effects: Sequence[core.Effect]) -> list[m.FollowerReply]:
    return [one.message for one in effects if isinstance(one, core.SendReply)]


def test_a_follower_that_was_told_knows_nothing_any_more_and_never_joins_again() -> None:
    log = core.FollowerLog("db", "i0", StoredLog(LogIndex(ORIGIN, MEMBERS)), promised=3, started=0.0)
    log.receive(m.AppendRequest("db", "i0", 1, 4, "dir", ORIGIN, [], ORIGIN, ORIGIN), None, 10.0)
    first, answer = log.receive(m.DeleteDatabaseLogRequest("db"), None, 10.0)
    assert (first, replies([answer])) == (StoreDatabaseDeleted(), [m.DeleteDatabaseLogReply("db")])
    assert replies(log.receive(m.DeleteDatabaseLogRequest("db"), None, 11.0)) == [
        m.DeleteDatabaseLogReply("db")
    ]
    late: list[m.FollowerRequest] = [
        m.CreateLogRequest("db"), m.LogStatusRequest("db"), m.BootstrapLogRequest("db", "i0", MEMBERS),
        m.EpochPromiseRequest("db", "i0", 7, 9, "dir"),
        m.AppendRequest("db", "i0", 7, 9, "dir", ORIGIN, [], ORIGIN, ORIGIN), m.ReadChunksRequest("db",
        "i0", ORIGIN, 1),
    ]  # fmt: skip
    for message in late:
        effects = log.receive(message, None, 12.0)
        message_number = getattr(message, "message_number", 0)
        assert effects == [core.SendReply(None, m.NoSuchLog("db", message_number, False, True))]
    assert not log.tick(100.0)
    assert log.seconds_since_lease_expired(100.0) == 0


def test_one_that_gave_the_database_up_drops_it_all_the_same() -> None:
    log = core.FollowerLog("db", "i0", StoredLog(LogIndex(ORIGIN, None)), discarded=True, started=0.0)
    assert replies(log.receive(m.DeleteDatabaseLogRequest("db"), None, 1.0)) == [
        m.DeleteDatabaseLogReply("db")
    ]
    assert (log.is_database_deleted, log.is_discarded_as_corrupt) == (True, False)


@pytest.mark.parametrize("phase", [PrimaryPhase.TAKING_OVER, PrimaryPhase.OPEN])
def test_a_primary_that_hears_of_it_ends_its_reign_for_good(phase: PrimaryPhase) -> None:
    primary = PrimaryStateMachine("db", "shop", MEMBERS, "dir", jitter=0.0)
    primary.phase = phase
    assert not primary.on_reply("follower:0/i0", m.NoSuchLog("db", 1), 0.0)
    assert primary.phase is phase
    effects = primary.on_reply("follower:0/i0", m.NoSuchLog("db", 1, False, True), 0.0)
    assert any(isinstance(one, lead.FencedByHigherEpoch) for one in effects)
    assert primary.phase is PrimaryPhase.OVER


class Told:
    """Followers that take what they are told, but for those that are away or refuse."""

    def __init__(self) -> None:
        self.heard: list[str] = []
        self.silent: set[str] = set()

    async def ask(self, follower: str, message: m.DeleteDatabaseLogRequest) -> object:
        if follower in self.silent:
            raise Unreachable(follower, "it is away")
        self.heard.append(follower)
        return m.DeleteDatabaseLogReply(message.database_id)


class Table:
    """The catalogue's table of deleted databases."""

    def __init__(self, members: Members | None) -> None:
        self.rows: list[tuple[Value, ...]] = [("db", _encoded(members), 0)]

    async def ask(self, query: Query) -> Answer | Failure:
        if query.statements[0].sql.startswith("DELETE FROM deleted"):
            assert query.statements[0].params == ("db",)
            self.rows = []
        meta = StatementMeta(0.0, 0, 0, False, 0, 0, 0)
        return Answer([Rows(("id", "members", "deleted_us"), self.rows, meta)], "", "", "", True, False)


def _encoded(members: Members | None) -> bytes:
    return msgspec.msgpack.encode(members)


LATER_US = int(limits.DROP_LOG_REQUEST_RESEND_SECONDS * 1_000_000)


def test_everybody_is_told_once_and_once_again_later_and_who_is_away_when_it_is_back() -> None:
    told, table = Told(), Table(MEMBERS)
    removal = FollowerDataRemover(Catalogue("registry", table.ask), told.ask, cold=False)
    everyone = [f"follower:{n}" for n in range(6)]

    async def rounds() -> None:
        told.silent = {"follower:1"}
        await removal.drop_deleted_database_logs([one for one in everyone if one != "follower:2"], 0)
        assert sorted(told.heard) == ["follower:0", "follower:3", "follower:4", "follower:5"]
        told.silent = set()
        for _ in range(2):
            await removal.drop_deleted_database_logs(everyone, LATER_US - 1)
            assert sorted(told.heard) == everyone
        told.silent, told.heard = {"follower:1"}, []
        await removal.drop_deleted_database_logs(everyone, LATER_US)
        assert table.rows
        told.silent = set()
        await removal.drop_deleted_database_logs(everyone, LATER_US)
        assert sorted(told.heard) == everyone
        assert not table.rows
        await removal.drop_deleted_database_logs(everyone, LATER_US)
        assert not removal.may_have_databases_to_drop

    asyncio.run(rounds())


def test_one_that_never_had_members_is_forgotten_once_all_who_are_there_were_told() -> None:
    told, table = Told(), Table(None)
    asyncio.run(
        FollowerDataRemover(
            Catalogue("registry", table.ask), told.ask, cold=False
        ).drop_deleted_database_logs(["follower:0"], LATER_US)
    )
    assert not table.rows


def test_copies_go_only_when_no_process_uses_them(tmp_path: Path) -> None:
    folder = tmp_path / "databases" / "db"
    used = DatabaseDirectory.create_and_lock(folder / "primary", 0)
    DatabaseDirectory.create_and_lock(folder / "replica-weur", 0).unlock()
    (folder / "replica-weur" / "generation-00000001").mkdir()
    with pytest.raises(Unreachable):
        remove_database_directories(folder)
    assert (folder / "primary").is_dir()
    used.unlock()
    remove_database_directories(folder)
    assert not folder.exists()
    remove_database_directories(folder)


def test_copies_that_nobody_uses_any_more_go_in_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Databases sleep and wake elsewhere: each node had them all in the end."""

    def left_at(now: float) -> list[str]:
        monkeypatch.setattr(machine, "wall_seconds", lambda: now)
        remove_unused_directories(tmp_path, 10.0)
        return sorted(os.listdir(tmp_path))

    left_at(0.0)
    used = DatabaseDirectory.create_and_lock(tmp_path / "used" / "primary", 0)
    for name in ("left", "woken"):
        DatabaseDirectory.create_and_lock(tmp_path / name / "replica-weur", 0).unlock()
    assert left_at(9.0) == ["left", "used", "woken"]
    DatabaseDirectory.create_and_lock(tmp_path / "woken" / "replica-weur", 0).unlock()
    assert left_at(10.0) == ["used", "woken"]
    used.unlock()
    assert left_at(18.0) == ["used", "woken"]
    assert left_at(20.0) == []


def test_of_two_followers_of_a_node_that_remove_copies_at_once_none_falls_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "shop"
    DatabaseDirectory.create_and_lock(folder / "primary", 0).unlock()
    lock, removed = RealFileSystem.lock, list[Path]()

    def late(self: RealFileSystem, path: Path, seconds: float) -> int:
        if not removed:
            removed.append(path)
            shutil.rmtree(folder)
        return lock(self, path, seconds)

    monkeypatch.setattr(RealFileSystem, "lock", late)
    remove_database_directories(folder)
    assert removed
    assert not folder.exists()
