"""The check that no quorum grants a lease."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import pytest

from raylite.actors.registry.supervision.registry_failure import has_primary_lease_expired
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m

MEMBERS = Members(tuple(Member(f"follower:{number}", "x") for number in range(5)))
SECONDS = 0.05
FREE, HELD, LOST, HANGS = "free", "held", "lost", "hangs"


async def _asked(member: Member, states: Mapping[str, str]) -> object:
    state = states[member.follower]
    if state == HANGS:
        await asyncio.sleep(3600)
    if state == LOST:
        raise Unreachable(member.follower, "it is gone")
    position = empty_log_bookmark("db")
    return m.LogStatusReply("db", "x", 1, position, position, MEMBERS, 1.5 if state == HELD else 0.0)


def _over(*states: str) -> bool:
    named = {f"follower:{number}": state for number, state in enumerate(states)}
    return asyncio.run(has_primary_lease_expired(MEMBERS, lambda member: _asked(member, named), SECONDS))


@pytest.mark.parametrize(
    ("states", "over"),
    [
        ((FREE, FREE, FREE, HELD, HELD), True),
        ((FREE, FREE, FREE, LOST, HANGS), True),
        ((FREE, FREE, HELD, HELD, HELD), False),
        ((FREE, FREE, HELD, LOST, HANGS), False),
        ((FREE, FREE, LOST, LOST, LOST), False),
        ((HANGS, HANGS, HANGS, HANGS, HANGS), False),
    ],
)
def test_a_lease_is_over_once_those_who_say_so_leave_no_quorum(states: tuple[str, ...], over: bool) -> None:
    assert _over(*states) == over


def test_a_follower_that_holds_the_database_no_more_gives_no_lease() -> None:
    async def unknown(member: Member) -> object:
        return m.NoSuchLog("db", 0)

    assert asyncio.run(has_primary_lease_expired(MEMBERS, unknown, SECONDS))
