"""Lets concurrent calls of `connect` share a call to the registry, which costs more CPU time than a query."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.registry import FindEntries

MAX_KEYS_PER_BATCH: Final = 100
_MAX_WAIT_SECONDS: Final = 0.02
"""Time that a batch waits for the previous one, so that a distant registry costs no second round trip."""


@dataclass(slots=True)
class _Batch:
    keys: dict[str, None] = field(default_factory=dict)
    entries: dict[str, DatabaseEntry] = field(default_factory=dict)
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)


class SharedLookups:
    """Gathers the lookups that begin while another is in flight. Each is sent after it began, so none is stale."""

    def __init__(self, peers: PeerActorClient) -> None:
        self._peers = peers
        self._gathering: _Batch | None = None
        self._latest: _Batch | None = None

    async def look_up(self, key: str, alone: Callable[[], Awaitable[DatabaseEntry]]) -> DatabaseEntry:
        """Return the entry of a name or id. `alone` looks it up, with retries and errors, if no batch finds it."""
        if (batch := self._gathering) is not None and len(batch.keys) < MAX_KEYS_PER_BATCH:
            batch.keys[key] = None
            await batch.has_ended.wait()
        else:
            previous, batch = self._latest, _Batch({key: None})
            self._latest = batch
            try:
                if previous is None or previous.has_ended.is_set():
                    return await alone()
                await self._gather_and_send(batch, previous)
            finally:
                batch.has_ended.set()
        return batch.entries.get(key) or await alone()

    async def _gather_and_send(self, batch: _Batch, previous: _Batch) -> None:
        self._gathering = batch
        try:
            await wait_for_event(previous.has_ended, _MAX_WAIT_SECONDS)
        finally:
            if self._gathering is batch:
                self._gathering = None
        with contextlib.suppress(Error):
            batch.entries = await self._peers.registry.perform(FindEntries(tuple(batch.keys)))
