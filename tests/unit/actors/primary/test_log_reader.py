"""A leader reads its own log from followers: each gets a share of the time, and none is waited for without end."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raylite.actors.primary.log_reader import LogReader
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import NoReply, Unreachable
from raylite.protocol.quorum import Member
from raylite.protocol.replication import messages as m

FIRST, SECOND = Member("follower:0", "a"), Member("follower:1", "b")
START = Bookmark(1, 1, b"\0" * 4, b"\0" * 12)
FOUND = m.ReadChunksReply("shop", START, [b"a piece"], START, START)


class Follower:
    """One that answers, or hangs until the time it is given is over."""

    def __init__(self, reply: m.ReadChunksReply | None) -> None:
        self.reply, self.asked = reply, 0
        self.connection = self

    async def call(self, _request: m.ReadChunksRequest, _seconds: float) -> m.ReadChunksReply:
        """What it holds."""
        self.asked += 1
        if self.reply is None:
            raise NoReply("a follower", "it hangs")
        return self.reply


def reading(followers: dict[Member, Follower]) -> LogReader:
    """Of a reign with whom these agree."""
    leader = SimpleNamespace(
        followers_with_matching_log=list(followers), chunk_window=SimpleNamespace(start_position=START)
    )
    reign: Any = SimpleNamespace(database_id="shop", leader=leader)
    link: Any = followers.__getitem__
    return LogReader(reign, link)


def test_one_that_hangs_is_asked_last_from_then_on() -> None:
    followers = {FIRST: Follower(None), SECOND: Follower(FOUND)}
    log = reading(followers)
    for _ in range(3):
        assert asyncio.run(log.read(START)) is FOUND
    assert [one.asked for one in followers.values()] == [1, 3]


def test_that_none_answers_is_an_error_of_this_system(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ACTOR_CALL_TIMEOUT_SECONDS", 0.05)
    with pytest.raises(Unreachable, match="no follower responded"):
        asyncio.run(reading({FIRST: Follower(None)}).read(START))


def test_one_that_lags_behind_does_not_speak_for_the_others() -> None:
    """Its disk is full, say: it answers, and holds nothing behind that place."""
    nothing = m.ReadChunksReply("shop", START, [], START, START)
    assert asyncio.run(reading({FIRST: Follower(nothing), SECOND: Follower(FOUND)}).read(START)) is FOUND
    assert asyncio.run(reading({FIRST: Follower(nothing), SECOND: Follower(nothing)}).read(START)) is nothing


def test_nor_for_one_that_was_silent_once_and_has_more() -> None:
    second = Follower(None)
    log = reading({FIRST: Follower(m.ReadChunksReply("shop", START, [], START, START)), SECOND: second})
    asyncio.run(log.read(START))
    second.reply = FOUND
    assert asyncio.run(log.read(START)) is FOUND
