"""Keeps Hrana streams between requests. A baton is a random secret that continues one stream once."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raylite.gateway.hrana.stream import Stream
from raylite.gateway.http.budget import Client
from raylite.gateway.http.reading import RejectedRequest, rejecting
from raylite.policies.shares import Hold
from raylite.protocol import limits

_MAX_BYTES_PER_CHARACTER: Final = 4


class StreamExpired(RejectedRequest):
    """The response to every invalid baton, so that a client learns nothing about other clients' streams."""

    def __init__(self) -> None:
        super().__init__(
            400,
            "the stream has expired, or its baton was already used or belongs to another gateway or token. "
            "Nothing was run. Open a new connection, and repeat any uncommitted transaction.",
        )


@dataclass(eq=False)
class OpenStream:
    """A stream, and who may continue it.

    Attributes:
        owner: The credentials, access and database, which every request of the stream must repeat.
        slot, memory: Count the stream, and the SQL that it stores, in its client's budget.
        lock: Held during a request. A cursor reveals the next baton before it has finished.
    """

    stream: Stream
    owner: Hashable
    slot: Hold
    memory: Hold
    baton: str = ""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    expiry: asyncio.TimerHandle | None = None


class StreamTable:
    """The open streams of one gateway."""

    def __init__(self) -> None:
        self._by_baton: dict[str, OpenStream] = {}

    def add(self, stream: Stream, client: Client, owner: Hashable) -> OpenStream:
        """Register a new stream. The budget closes idle streams to make room, because drivers abandon many."""
        with rejecting(429):
            slot = client.budget.hrana_streams.take(client.name)
        entry = OpenStream(stream, owner, slot, Hold(client.budget.memory, client.name))
        entry.slot.evict = entry.memory.evict = partial(self._evict, entry)
        return self._issue_baton(entry)

    def redeem(self, baton: str, owner: Hashable) -> OpenStream:
        """Return a baton's stream, and replace the baton."""
        entry = self._by_baton.get(baton)
        if entry is None or entry.owner != owner:
            raise StreamExpired
        del self._by_baton[baton]
        return self._issue_baton(entry)

    @asynccontextmanager
    async def use(self, entry: OpenStream) -> AsyncGenerator[None]:
        """Hold the stream for one request. An exception ends the stream, whose state the client no longer knows."""
        try:
            async with asyncio.timeout(limits.HTTP_BODY_SECONDS):
                await entry.lock.acquire()
        except TimeoutError:
            raise RejectedRequest(
                409, "the stream is still sending a cursor. Nothing was run. Read each cursor to its end."
            ) from None
        try:
            if entry.expiry is not None:
                entry.expiry.cancel()
            if entry.stream.is_closed:
                raise StreamExpired
            yield
        except BaseException:
            entry.stream.close()
            raise
        finally:
            entry.lock.release()
            if entry.stream.is_closed:
                self._forget(entry)
            else:
                entry.slot.add(0)  # the least recently used stream is evicted first
                entry.memory.add(
                    _MAX_BYTES_PER_CHARACTER * entry.stream.stored_characters - entry.memory.amount
                )
                loop = asyncio.get_running_loop()
                entry.expiry = loop.call_later(limits.HRANA_IDLE_SECONDS, self._close, entry)

    def close(self) -> None:
        """End the idle streams. The others end when their requests are cancelled."""
        for entry in [one for one in self._by_baton.values() if not one.lock.locked()]:
            self._close(entry)

    def _issue_baton(self, entry: OpenStream) -> OpenStream:
        entry.baton = secrets.token_urlsafe(32)
        self._by_baton[entry.baton] = entry
        return entry

    def _evict(self, entry: OpenStream, force: bool) -> bool:
        if is_evicted := not entry.lock.locked() and (force or entry.stream.is_autocommit):
            self._close(entry)
        return is_evicted

    def _close(self, entry: OpenStream) -> None:
        self._forget(entry)
        entry.stream.close()

    def _forget(self, entry: OpenStream) -> None:
        if entry.expiry is not None:
            entry.expiry.cancel()
        self._by_baton.pop(entry.baton, None)
        entry.slot.release()
        entry.memory.release()
