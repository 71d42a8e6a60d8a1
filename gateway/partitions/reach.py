"""Finds out which storage nodes a gateway reaches, by pinging a follower on each."""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections.abc import Awaitable, Callable
from typing import Final

from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.quorum import Members, is_quorum, majority
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.registry import GetStorageEndpoints
from raylite.runtime.stream.connection import Connection
from raylite.runtime.stream.handshake import Endpoint

_ROUND_SECONDS: Final = 0.5
_REFRESH_SECONDS: Final = 5.0
_STALE_ROUTES_SECONDS: Final = 20.0
"""Time that Ray's calls, and with them the routes, can take to resume after a partition."""


class Reach(enum.IntEnum):
    """How much of the system a gateway reaches, from least to most."""

    ISOLATED = 0
    """Too few followers for any database's quorum."""
    NO_QUORUM = 1
    """No quorum of the catalogue. The databases of one region may still have theirs."""
    PARTIAL = 2
    """A quorum, but not every node that other nodes reach, or not for long."""
    WHOLE = 3


_DESCRIPTIONS: Final = {
    Reach.ISOLATED: "the gateway reaches no quorum of the storage nodes",
    Reach.NO_QUORUM: "the gateway reaches no quorum of the storage nodes",
    Reach.PARTIAL: "the gateway is, or has just been, cut off from a storage node",
    Reach.WHOLE: "the gateway reaches the storage nodes",
}


class ReachWatch:
    """Counts silence in rounds, so that a stall of the gateway itself blames no node. One node is not watched."""

    def __init__(
        self,
        peers: PeerActorClient,
        connect: Callable[[Endpoint], Awaitable[Connection]],
        lease_seconds: float,
    ) -> None:
        self._peers = peers
        self._connect = connect
        self._lease_seconds = lease_seconds
        self._members = Members(())
        self._nodes: dict[str, tuple[Endpoint, list[str]]] = {}
        self._silent_rounds: dict[str, int] = {}
        self._reached_by_others: set[str] = set()
        self._stale_until = 0.0
        self.reach = Reach.WHOLE
        self.is_cut = asyncio.Event()

    def __str__(self) -> str:
        return _DESCRIPTIONS[self.reach]

    async def run(self, jobs: WorkQueue) -> None:
        """Keep `reach` current until cancelled."""
        jobs.every(_REFRESH_SECONDS, self._refresh_nodes, "could not list the storage nodes")
        tasks: dict[tuple[object, str], asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                tasks = {key: task for key, task in tasks.items() if not task.done()}
                self._silent_rounds = {one: self._silent_rounds.get(one, 0) + 1 for one in self._nodes}
                for follower, rounds in self._silent_rounds.items():
                    for work in (self._ping, self._ask_witnesses) if rounds > 2 else (self._ping,):
                        if (work, follower) not in tasks:
                            tasks[work, follower] = group.create_task(work(self._nodes[follower][0]))
                await asyncio.sleep(_ROUND_SECONDS)
                if (reach := self._judge()) is not self.reach:
                    self.reach = reach
                    (self.is_cut.clear if reach is Reach.WHOLE else self.is_cut.set)()
                    log.write_log_event(log.LogEvent("state", str(self)))

    def _judge(self) -> Reach:
        silent = {
            one
            for one, rounds in self._silent_rounds.items()
            if rounds * _ROUND_SECONDS >= self._lease_seconds
        }
        reached = {actor for one, (_, actors) in self._nodes.items() if one not in silent for actor in actors}
        if not silent or is_quorum(
            self._members, (one for one in self._members.all_members if one.follower in reached)
        ):
            now = boottime()
            if silent & self._reached_by_others:
                # Ray's calls back off for about as long again as the cut has lasted. The full time would be wrong
                # for a node that returns, which every gateway may reach a moment after a witness does.
                left = max(self._stale_until - now, 0.0) + 2 * _ROUND_SECONDS
                self._stale_until = now + min(left, _STALE_ROUTES_SECONDS)
            return Reach.PARTIAL if now < self._stale_until else Reach.WHOLE
        self._stale_until = boottime() + _STALE_ROUTES_SECONDS
        followers = sum(one.startswith("follower:") for one in reached)
        return Reach.ISOLATED if followers < majority(limits.FOLLOWERS) else Reach.NO_QUORUM

    async def _refresh_nodes(self) -> None:
        if found := await self._peers.registry.perform(GetStorageEndpoints()):
            self._members, nodes = found
            self._nodes = {endpoint.actor: (endpoint, actors) for endpoint, actors in nodes}

    async def _ping(self, endpoint: Endpoint) -> None:
        follower = endpoint.actor
        with contextlib.suppress(Error):
            connection = await self._connect(endpoint)
            try:
                await connection.ping(self._lease_seconds)
            except Error:
                connection.close()  # a new connection gets through sooner than TCP's next retransmission
                raise
            self._silent_rounds[follower] = 0
            self._reached_by_others.discard(follower)

    async def _ask_witnesses(self, endpoint: Endpoint) -> None:
        """A node that others cannot reach either is dead, and its databases fail over while their requests wait."""
        follower = endpoint.actor
        witnesses = [one for one, rounds in self._silent_rounds.items() if rounds <= 1]
        calls = (
            self._peers.call(one, "can_reach", endpoint, seconds=limits.CONNECT_TIMEOUT_SECONDS)
            for one in witnesses
        )
        is_reached = False
        for call in asyncio.as_completed([*calls]):
            with contextlib.suppress(Error):
                if await call:
                    is_reached = True
                    self._reached_by_others.add(follower)
        if not is_reached:
            self._reached_by_others.discard(follower)
        await asyncio.sleep(_REFRESH_SECONDS)
