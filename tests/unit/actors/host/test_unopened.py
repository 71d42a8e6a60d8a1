"""What proves that cold storage has the writes of a primary that has not opened."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest
from tests.support.virtual_loop import run

from raylite.actors.host.guest import HostedActor
from raylite.actors.host.unopened import read_uploaded_positions
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.protocol.system import PrimaryConfig

MEMBERS = Members(tuple(Member(name, "first") for name in "abcde"))
OLD, NEW = (msgspec.structs.replace(empty_log_bookmark("shop"), epoch=1, sequence=one) for one in (3, 7))
COMPACTED = m.LogStatusReply("shop", "first", 1, OLD, OLD, MEMBERS, 0.0, is_compacted=True)


@pytest.mark.parametrize(
    ("third", "expected"),
    [
        ({"last_entry_position": NEW}, NEW),
        ({"is_compacted": False}, None),
        ({"incarnation": "second"}, None),
        ({"members": Members((*MEMBERS.current[:4], Member("f", "first")))}, None),
    ],
    ids=["compacted", "uncompacted", "lost disk", "other members"],
)
def test_only_a_quorum_of_compacted_logs_proves_an_upload(third, expected):
    replies = {"a": COMPACTED, "b": COMPACTED, "c": msgspec.structs.replace(COMPACTED, **third)}

    async def dial(follower):
        def start_request(request):
            reply = asyncio.get_running_loop().create_future()
            if request.database_id != "late":
                reply.set_result(replies[follower] if request.database_id == "shop" else COMPACTED)
            return reply

        if follower not in replies:
            raise Unreachable(follower, "it is down")
        return SimpleNamespace(start_request=start_request, close=lambda: None)

    host = SimpleNamespace(dial=dial, settings=SimpleNamespace(cold="cold"))
    guests = [
        HostedActor(PrimaryConfig(name, name, MEMBERS, "enam", ""), 1) for name in ("shop", "stock", "late")
    ]
    found = run(read_uploaded_positions(host, guests))
    assert [*map(found.get, guests)] == [expected, OLD, None]
