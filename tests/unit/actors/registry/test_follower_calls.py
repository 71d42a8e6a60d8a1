"""How the registry asks followers for many databases at once."""

from __future__ import annotations

import asyncio
from typing import Any, cast

from raylite.actors.registry.followers.calls import FollowerClient
from raylite.protocol.errors import Unreachable
from raylite.protocol.replication import messages as m
from raylite.runtime.stream.connection import Connection


class Line:
    """A connection that echoes, until it is broken."""

    def __init__(self) -> None:
        self.is_broken = self.is_closed = False

    async def call(self, message: object, seconds: float) -> object:
        await asyncio.sleep(0)
        if self.is_broken:
            raise Unreachable("follower:0", "the connection broke")
        return message

    def close(self) -> None:
        self.is_closed = True


def test_all_share_one_connection_which_is_replaced_once_when_it_breaks() -> None:
    lines: list[Line] = []

    async def dial(_: str) -> Connection:
        await asyncio.sleep(0)
        lines.append(Line())
        return cast("Connection", lines[-1])

    async def case() -> None:
        nobody: Any = None
        calls = FollowerClient(nobody, dial, "own")
        for count in (1, 2):
            asked = (
                calls.call_on_shared_connection("follower:0", m.CreateLogRequest(str(number)))
                for number in range(50)
            )
            assert [
                one for one in await asyncio.gather(*asked) if not isinstance(one, m.CreateLogRequest)
            ] == []
            assert len(lines) == count
            lines[-1].is_broken = True
        calls.close()
        assert all(line.is_closed for line in lines)

    asyncio.run(case())
