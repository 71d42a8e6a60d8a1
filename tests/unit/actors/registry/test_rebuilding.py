"""Whether a database may be taken for lost, by what followers say."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raylite.actors.cold import marker
from raylite.actors.cold.folder_store import open_store
from raylite.actors.core.entry_writer import LogEntryWriter
from raylite.actors.registry.followers.rebuilding import DatabaseRebuilder, SurvivingFollowerLogs
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import NotAllowed, Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.regions import Regions
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import parse_chunks_metadata
from raylite.protocol.system import Settings


def members_of(names: str) -> Members:
    return Members(tuple(Member(name, f"{name}.1") for name in names))


def look(noted: str, logs: dict[str, str], gone: str) -> SurvivingFollowerLogs:
    """What is left if the catalogue notes these members, and only those in `logs` answer: by whom their logs go."""

    async def ask(
        follower: str, message: m.LogStatusRequest | m.FindMissingLogsRequest | m.ReadChunksRequest
    ) -> object:
        if follower not in logs:
            raise Unreachable(follower, "it is away")
        if isinstance(message, m.FindMissingLogsRequest):
            held = message.expected_incarnations[0][1] == f"{follower}.1" and logs[follower]
            return m.FindMissingLogsReply("", () if held else ("db",))
        if not logs[follower]:
            return m.NoSuchLog("db", 0)
        position = Bookmark(1, len(logs[follower]), b"\0" * 4, b"\0" * 12)
        return m.LogStatusReply("db", f"{follower}.1", 1, position, position, members_of(logs[follower]), 0.0)

    catalogue: Any = None
    rebuilding = DatabaseRebuilder(catalogue, Settings("system", "", b"", Regions()), "registry", None, ask)
    entry = DatabaseEntry("db", "db", members_of(noted), "enam", (), "auto", 0)
    return asyncio.run(rebuilding.inspect_surviving_logs(entry, list(logs), list(gone)))


def test_a_log_of_former_members_does_not_hide_that_those_of_now_may_have_more() -> None:
    """a and b were replaced by f and g; a is back, d and e are lost, and the others are only away."""
    with pytest.raises(NotAllowed, match="--gone f,g,c"):
        look("fgcde", {"a": "abcde", "b": ""}, "de")
    assert look("fgcde", {"a": "abcde", "b": ""}, "cdefg").follower_with_longest_log == "a"


def test_noted_members_who_all_answer_keep_no_lost_database_from_being_rebuilt() -> None:
    """e was replaced by f, which was not noted yet when c, d and f were lost."""
    assert look("abcde", {"a": "abcdf", "b": "abcdf", "e": "abcde"}, "cdf").follower_with_longest_log in (
        "a",
        "b",
    )


def test_while_a_quorum_answers_nothing_is_lost() -> None:
    with pytest.raises(NotAllowed, match="3 of its followers hold its log"):
        look("abcde", {"a": "abcde", "b": "abcde", "c": "abcde", "d": ""}, "")
    with pytest.raises(NotAllowed, match="--gone d"):
        look("abcde", {"a": "abcde", "b": "abcde", "c": "", "e": ""}, "")


def test_the_longest_log_is_rescued_though_its_clock_was_set_back(tmp_path: Path) -> None:
    """No segment may have a time below that of the one before in it."""
    clock = iter((100, 101, 40, 41, 42))
    writer = LogEntryWriter(1, empty_log_bookmark("db"), 0, lambda: next(clock) * 1_000_000)
    chunks = [
        made.encoded_bytes_or_wal_chunk
        for made in (writer.create_empty_entry() for _ in range(5))
        if isinstance(made.encoded_bytes_or_wal_chunk, bytes)
    ]
    positions = [
        empty_log_bookmark("db"),
        *(one.position for one in parse_chunks_metadata(empty_log_bookmark("db"), chunks)),
    ]

    async def ask(
        _follower: str, message: m.LogStatusRequest | m.FindMissingLogsRequest | m.ReadChunksRequest
    ) -> object:
        if isinstance(message, m.LogStatusRequest):
            return m.LogStatusReply("db", "a.1", 1, positions[-1], positions[0], members_of("abcde"), 0.0)
        if isinstance(message, m.FindMissingLogsRequest):
            return m.FindMissingLogsReply("", ("db",))
        return m.ReadChunksReply(
            "db",
            message.after_position,
            chunks[positions.index(message.after_position) :],
            positions[-1],
            positions[-1],
        )

    catalogue: Any = None
    marker.claim_store(open_store(str(tmp_path)), marker.OwnerMarker("system"))
    settings = Settings("system", "", b"", Regions(), cold=str(tmp_path))
    rebuilding = DatabaseRebuilder(catalogue, settings, "registry", None, ask)
    entry = DatabaseEntry("db", "db", members_of("abcde"), "enam", (), "auto", 0)
    found = asyncio.run(rebuilding.choose_recovery_point(entry, ["a"], list("bcde")))
    assert found.bookmark == str(positions[-1])
