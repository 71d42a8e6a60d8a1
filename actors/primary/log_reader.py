"""Reads a primary's own log back from the followers that hold it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import takewhile

import msgspec

from raylite.actors.core.primary import PrimaryStateMachine
from raylite.actors.service.links import ReconnectingActorLink
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import NoReply, Unreachable
from raylite.protocol.quorum import Member
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import parse_chunks_metadata
from raylite.runtime.stream.codec import WireMessage


class LogReader:
    """Reads a primary's log back from its followers.

    The callback `link` returns the reconnecting link to a follower, and creates that link if necessary.
    """

    def __init__(self, core: PrimaryStateMachine, link: Callable[[Member], ReconnectingActorLink]) -> None:
        self._state_machine = core
        self._get_follower_link = link
        self._unresponsive_followers: set[Member] = set()

    async def read(
        self, after: Bookmark, *, committed: bool = False
    ) -> m.ReadChunksReply | m.PositionNotFound:
        """Return the chunks after a position from any follower, or `PositionNotFound` if no reachable follower has it.

        The result is empty only if no follower has more. A follower that hangs gets only a share of the timeout, and is
        asked last from then on.

        Args:
            after: The position.
            committed: Return only committed chunks. A follower may still hold chunks of an epoch that was abandoned.

        Raises:
            Unreachable: No follower whose log matches the primary's responded in time.
        """
        try:
            async with asyncio.timeout(limits.ACTOR_CALL_TIMEOUT_SECONDS):
                return await self._read_from_any_follower(after, committed)
        except TimeoutError:
            raise Unreachable(
                "cannot read the database's log",
                f"no follower responded to a request for log entries within {limits.ACTOR_CALL_TIMEOUT_SECONDS:g} s",
            ) from None

    async def _read_from_any_follower(
        self, after: Bookmark, committed: bool
    ) -> m.ReadChunksReply | m.PositionNotFound:
        while True:
            best_reply: m.ReadChunksReply | m.PositionNotFound | None = None
            leader = self._state_machine.leader
            agreeing, agreed = (
                (leader.followers_with_matching_log, leader.chunk_window.start_position)
                if leader
                else ([], after)
            )
            for member in sorted(agreeing, key=lambda one: one in self._unresponsive_followers):
                if isinstance(best_reply, m.PositionNotFound) and member in self._unresponsive_followers:
                    break
                reply = await self._read_from_follower(member, after)
                if isinstance(reply, m.ReadChunksReply):
                    if committed and reply.chunks:
                        reply = await self._filter_out_uncommitted_chunks(after, reply, agreed)
                        if (
                            not reply.chunks
                            and leader is not None
                            and leader.chunk_window.start_position != agreed
                        ):
                            best_reply = None  # the window has moved, so these chunks must be read again
                            break
                    best_reply = reply
                    if reply.chunks:
                        return reply
                elif isinstance(reply, m.PositionNotFound):
                    best_reply = best_reply or reply
            if best_reply is not None:
                return best_reply
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)

    async def _filter_out_uncommitted_chunks(
        self, after: Bookmark, reply: m.ReadChunksReply, agreed: Bookmark
    ) -> m.ReadChunksReply:
        """Return a follower's reply without the log chunks that are not committed.

        The chunks follow the position `after`. The follower's log is known to match the leader's up to
        `agreed`, where the leader's in-memory log started when the read began.
        """
        chunks = await asyncio.to_thread(parse_chunks_metadata, after, reply.chunks)
        leader = self._state_machine.leader
        assert leader is not None, "only a leader reads the log"
        count = sum(
            1 for _ in takewhile(lambda chunk: leader.is_position_committed(chunk.position, agreed), chunks)
        )
        return msgspec.structs.replace(reply, chunks=reply.chunks[:count])

    async def _read_from_follower(self, member: Member, after: Bookmark) -> WireMessage | None:
        connection = self._get_follower_link(member).connection
        if connection is None:
            self._get_follower_link(member).trigger_reconnect_attempt()
            return None
        request = m.ReadChunksRequest(
            self._state_machine.database_id, member.incarnation, after, limits.FOLLOWER_LOG_BYTES_PER_READ
        )
        try:
            reply = await connection.call(request, limits.LOG_READ_TIMEOUT_SECONDS)
        except (Unreachable, NoReply):
            self._unresponsive_followers.add(member)
            return None
        self._unresponsive_followers.discard(member)
        return reply
