"""Keeps Hrana streams between requests. A baton is a random secret that continues one stream once."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from raylite.policies import limits
from raylite.router.hrana.stream import Stream
from raylite.router.http.reading import RejectedRequest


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
        client: Whose share of the limit the stream uses.
        owner: The credentials, access and database, which every request of the stream must repeat.
        lock: Held during a request. A cursor reveals the next baton before it has finished.
    """

    stream: Stream
    client: str
    owner: Hashable
    baton: str = ""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    expiry: asyncio.TimerHandle | None = None


class StreamTable:
    """The open streams of one gateway."""

    def __init__(self) -> None:
        self._by_baton: dict[str, OpenStream] = {}
        self._by_client: dict[str, dict[OpenStream, None]] = {}  # least recently used first

    def add(self, stream: Stream, client: str, owner: Hashable) -> OpenStream:
        """Register a new stream. At a limit, close the client's oldest idle stream, because drivers abandon many."""
        own = self._by_client.get(client, {})
        if len(self._by_baton) >= limits.HRANA_STREAMS or 2 * len(own) >= limits.HRANA_STREAMS:
            idle = next((one for one in own if one.stream.is_autocommit and not one.lock.locked()), None)
            if idle is None:
                raise RejectedRequest(
                    429,
                    f"too many streams are open. A gateway serves {limits.HRANA_STREAMS:,}, and one client may use "
                    "half of them. Nothing was run. Close a connection, or try again later.",
                )
            self._close(idle)
        return self._issue_baton(OpenStream(stream, client, owner))

    def redeem(self, baton: str, owner: Hashable) -> OpenStream:
        """Return a baton's stream, and replace the baton."""
        entry = self._by_baton.get(baton)
        if entry is None or entry.owner != owner:
            raise StreamExpired
        self._forget(entry)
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
                loop = asyncio.get_running_loop()
                entry.expiry = loop.call_later(limits.HRANA_IDLE_SECONDS, self._close, entry)

    def close(self) -> None:
        """End the idle streams. The others end when their requests are cancelled."""
        for entry in [one for one in self._by_baton.values() if not one.lock.locked()]:
            self._close(entry)

    def _issue_baton(self, entry: OpenStream) -> OpenStream:
        entry.baton = secrets.token_urlsafe(32)
        self._by_baton[entry.baton] = entry
        self._by_client.setdefault(entry.client, {})[entry] = None
        return entry

    def _close(self, entry: OpenStream) -> None:
        self._forget(entry)
        entry.stream.close()

    def _forget(self, entry: OpenStream) -> None:
        if entry.expiry is not None:
            entry.expiry.cancel()
        if self._by_baton.pop(entry.baton, None) is not None:
            del self._by_client[entry.client][entry]
            if not self._by_client[entry.client]:
                del self._by_client[entry.client]
