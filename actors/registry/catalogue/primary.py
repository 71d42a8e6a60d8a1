"""The primary of the catalogue's database, which runs inside the registry actor."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from raylite.actors.primary.primary import Primary
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.query import Answer, Failure, Query
from raylite.protocol.quorum import Members
from raylite.protocol.status import ActorStatus
from raylite.protocol.system import REGISTRY_ACTOR_NAME, PrimaryConfig, Settings
from raylite.runtime.platform.machine import boottime, wall_us
from raylite.runtime.ports.cluster import ActorEnvironment
from raylite.runtime.ports.registry import RegistryPort

_QUORUM_POLL_SECONDS: Final = 0.05


class CataloguePrimary(Primary):
    """The primary of the catalogue's database. It runs under the registry's actor name and never hibernates.

    Args:
        config: The catalogue's configuration.
        settings: The system's settings.
        environment: The cluster.
        registrar: The registry, which this primary calls directly.
        starting: Called before the takeover.
        opened: Called when queries can run.
        problems: Returns the registry's own problems, which appear in the status.
    """

    def __init__(
        self,
        config: PrimaryConfig,
        settings: Settings,
        environment: ActorEnvironment,
        registrar: RegistryPort,
        starting: Callable[[], Awaitable[None]],
        opened: Callable[[], Awaitable[None]],
        problems: Callable[[], Sequence[str]],
    ) -> None:
        # The limits on users' queries do not apply. The lease must match the followers', and the heap is per process.
        given = settings.config
        own = Config(
            lease_seconds=given.lease_seconds,
            sqlite_heap_bytes=given.sqlite_heap_bytes,
            actor_ports=given.actor_ports,
            wan_compression=given.wan_compression,
        )
        super().__init__(config, msgspec.structs.replace(settings, config=own), environment)
        self.query_responder.usage_recorder = None  # the catalogue is no tenant
        self._registry = registrar
        self._before_takeover = starting
        self._on_ready_for_queries = opened
        self._get_registry_problems = problems
        self.backup_time_us = 0
        self._summarized_bookmark = ""
        self._quorum_missed_at: float | None = None

    def log_summary(self, status: ActorStatus) -> None:
        """Log a summary only if the catalogue has changed, because even an idle registry reads it."""
        if status.bookmark == self._summarized_bookmark:
            self.query_responder.summarize_recent_work(status)  # starts the next period
        else:
            self._summarized_bookmark = status.bookmark
            super().log_summary(status)

    def _actor_name(self) -> str:
        return REGISTRY_ACTOR_NAME

    def _replacement_error(self) -> None:
        """Stay writable, so that a replaced system still reports its status and serves reads."""

    def _needs_confirmation(self, epoch: int) -> bool:
        """Nobody assigns the catalogue. The registry with the highest epoch is the rightful one."""
        return False

    async def _start(self) -> None:
        await self._before_takeover()
        await super()._start()

    def registry_client(self) -> RegistryPort:
        """Return the registry itself, which this primary calls without Ray."""
        return self._registry

    async def on_database_opened(self) -> None:
        """Let the registry open the catalogue, now that queries can run."""
        await self._on_ready_for_queries()

    async def status(self) -> ActorStatus:
        """Return the primary's status with the registry's problems and the age of the last backup."""
        found = await super().status()
        return msgspec.structs.replace(
            found,
            problems=(*found.problems, *self._get_registry_problems()),
            backup_seconds=max(0, wall_us() - self.backup_time_us) / 1e6 if self.backup_time_us else None,
        )

    async def execute(self, query: Query) -> Answer | Failure:
        """Run one of the registry's queries on the catalogue's database.

        After a stall of this process, all followers seem silent. The first queries therefore wait for their replies.
        """
        while not self.has_quorum():
            self._quorum_missed_at = self._quorum_missed_at or boottime()
            if boottime() - self._quorum_missed_at >= limits.PEER_UNRESPONSIVE_SECONDS:
                break
            await asyncio.sleep(_QUORUM_POLL_SECONDS)
        else:
            self._quorum_missed_at = None
        return await self._run_query_when_database_open(query)

    @property
    def epoch(self) -> int:
        """The epoch (Raft term) of the catalogue's primary, or 0 before it has one."""
        return self._current_epoch()

    @property
    def members(self) -> Members:
        """The followers that hold the catalogue's log, as far as this primary knows them."""
        return self.replicator.state_machine.members if self.replicator else self.config.members

    def quorum_unix_time_us(self) -> int:
        """Return the current Unix time in microseconds, according to the clocks of a majority of followers."""
        return self._log_timestamp_us()

    async def has_lease(self) -> bool:
        return self.replicator is not None and await self.replicator.has_lease()

    def has_quorum(self) -> bool:
        """Return whether a quorum of the catalogue's followers responds. Assume so unless known otherwise."""
        leader = self._leader_state()
        return leader is None or leader.voters.has_responsive_quorum(boottime())

    async def has_conflicting_archive(self) -> bool:
        """Return whether the catalogue's archive in cold storage conflicts with this primary's log."""
        return (
            self.archive_manager is not None
            and await self.archive_manager.find_diverged_archive_position() is not None
        )
