"""The per-process resources that a primary or replica uses, in a host or in a dedicated actor."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from raylite.actors.cold.succession import SuccessorWatch
from raylite.actors.features.calls.pool import FunctionProcessPool
from raylite.actors.features.live.budget import LiveQueryCpuBudget
from raylite.actors.features.usage.outbox import UsageOutbox
from raylite.actors.scheduler.resources import SqlExecutionResources
from raylite.actors.service.assignments import AssignmentCheck
from raylite.actors.service.host_links import HostLinks
from raylite.actors.service.read_budget import LogReadBudget
from raylite.actors.service.service import ActorService
from raylite.actors.service.ticker import Ticker
from raylite.protocol import limits
from raylite.protocol.config import Config

MAX_CONCURRENT_CATCH_UP_READS = 16


@dataclass(frozen=True, slots=True)
class SharedProcessResources:
    """The threads, child processes and budgets that all primaries and replicas of one process share.

    A host actor hands the same object to all its primaries and replicas. A dedicated actor creates its own.

    Attributes:
        host: The host actor, or None in a dedicated actor.
        sql_resources: The threads, memory, admission control and child processes for SQL.
        function_process_pool: The processes that run the functions of `Database.call`.
        live_query_cpu_budget: The limit on the CPU time of live queries.
        usage_outbox: The usage that the registry has not stored yet.
        successor_watch: Knows whether the system has been replaced. The host or the dedicated primary runs it.
        ticker: The timer of the primaries' replication.
        host_links: The host's connections to followers, or None in a dedicated actor.
        upload_slots: Limits the uploads, and so their memory. After an outage, every database has a backlog.
        catch_up_slots: Limits the reads for lagging followers and replicas likewise.
        log_read_budget: Limits the bytes of all reads from followers.
        assignment_check: Has the registry confirm that a primary belongs in this process.
    """

    host: ActorService | None
    sql_resources: SqlExecutionResources
    function_process_pool: FunctionProcessPool
    live_query_cpu_budget: LiveQueryCpuBudget = field(default_factory=LiveQueryCpuBudget)
    usage_outbox: UsageOutbox = field(default_factory=UsageOutbox)
    successor_watch: SuccessorWatch = field(default_factory=SuccessorWatch)
    ticker: Ticker = field(default_factory=Ticker)
    host_links: HostLinks | None = None
    upload_slots: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(limits.MAX_CONCURRENT_UPLOADS)
    )
    catch_up_slots: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(MAX_CONCURRENT_CATCH_UP_READS)
    )
    log_read_budget: LogReadBudget = field(default_factory=LogReadBudget)
    assignment_check: AssignmentCheck = field(default_factory=AssignmentCheck)

    @classmethod
    def for_dedicated_actor(
        cls, name: str, config: Config, crash: Callable[[BaseException], None]
    ) -> SharedProcessResources:
        """Create the threads and process pools for a primary or replica that has a process to itself.

        See `SqlExecutionResources.for_single_database_actor` for the arguments.
        """
        return cls(
            None,
            SqlExecutionResources.for_single_database_actor(name, config, crash),
            FunctionProcessPool(config, 1),
        )

    @classmethod
    def for_host(cls, host: ActorService) -> SharedProcessResources:
        """Create the context that all primaries and replicas in a host actor share."""
        config = host.settings.config
        resources = SqlExecutionResources.for_shared_host_actor(
            host.name, config, host.environment.crash_and_restart_actor
        )
        ticker = Ticker()
        return cls(
            host,
            resources,
            FunctionProcessPool(config, limits.CALL_PROCESSES),
            ticker=ticker,
            host_links=HostLinks(host),
        )

    async def stop_unless_owned_by_host(self) -> None:
        """Stop the threads and child processes, unless they belong to a host actor, whose databases share them.

        Call this after the database has closed.
        """
        if self.host is None:
            await self.stop()

    async def stop(self) -> None:
        """End the threads and the child processes. Safe to repeat."""
        await self.function_process_pool.stop()
        await self.sql_resources.stop()
