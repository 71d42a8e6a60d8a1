"""The threads, memory, admission and child processes with which a process runs SQL."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raylite.actors.scheduler.connection_budget import ConnectionBudget
from raylite.actors.scheduler.fairness import MAX_HOST_QUERIES_IN_FLIGHT, AdmissionControl, FairSemaphore
from raylite.actors.scheduler.memory import MemoryBudget, SharedMemoryBudget
from raylite.actors.scheduler.subprocess_reader import SubprocessReader
from raylite.actors.scheduler.thread_pool import ThreadPool
from raylite.actors.sqlite.connection import STATEMENT_CACHE_SIZE
from raylite.policies.placement.hosts import max_running_guests
from raylite.protocol import limits
from raylite.protocol.config import Config

MAX_HOST_LONG_READS: Final = 64
"""The most reads in one host that may run until their timeouts.

Any further read may run for `SLOW_QUERY_THRESHOLD_SECONDS`, and must then wait for a slot.
"""
HOST_LONG_READ_FAIRNESS_THRESHOLD: Final = 16
"""Once a host runs this many long reads, only a database without a running long read may start one."""
HOST_SUBPROCESS_READER_COUNT: Final = 4
"""The number of child processes in which a host runs the queries of read-only tokens. Each takes about 25 MB."""
HOST_READ_TRANSACTIONS: Final = 512
"""The most read-only transactions in one host. Beyond `READ_TRANSACTIONS`, only a database without one may begin."""
HOST_READ_TOKEN_TRANSACTIONS: Final = 32
"""The same for read-only tokens. Their child processes start on demand, and exit when idle."""
MAX_HOST_LOOP_BLOCK_SECONDS: Final = 0.01
"""Total time for which all hosted databases may block the host's event loop before it handles other events."""
HOST_STATEMENT_CACHE_SIZE: Final = 48
"""The size of a writer's statement cache in a host. A statement takes a few kilobytes, even in an idle database."""
HOST_PAGE_CACHE_SECONDS: Final = 4.0
"""Idle time after which a guest frees its page caches. The kernel still caches its file."""
HEAP_TO_IDLE_CONNECTIONS_RATIO: Final = 5
"""A host's idle connections may take a fifth of SQLite's heap. Page caches stop growing at a quarter."""


@dataclass(frozen=True, slots=True)
class SqlExecutionResources:
    """The threads, memory and limits with which a process runs SQL. All its databases share them.

    `for_single_database_actor` and `for_shared_host_actor` hold every difference between a process with one database
    and a host process with many. These resources belong to the process's event loop.

    Attributes:
        thread_pool: The worker threads.
        memory_budget: The budgets for the SQLite heap and for results.
        admission_control: The limit on queries in flight.
        long_read_slots: One slot for each read that may run until its timeout.
        large_read_slot: The turn of a read that runs again, because its result did not fit beside the others.
        subprocess_reader_slots: One slot for each child process. Taking a free child requires a slot.
        subprocess_readers: All the child processes for the queries of read-only tokens.
        free_subprocess_readers: The child processes that are not running a query.
        read_transaction_slots: One slot for each read-only transaction with a connection in this process.
        transaction_process_slots: One slot for each transaction of a read-only token.
        free_transaction_processes: The child processes for those transactions that have none open.
        connection_budget: Decides which databases keep their connections and caches.
        statement_cache_size: The size of a write connection's statement cache.
        allows_sql_on_event_loop: Whether SQL may run on the event loop.
        stop_timeout_seconds: How long a database that closes waits for its running jobs.
    """

    thread_pool: ThreadPool
    memory_budget: MemoryBudget
    admission_control: AdmissionControl
    long_read_slots: FairSemaphore
    large_read_slot: FairSemaphore
    subprocess_reader_slots: FairSemaphore
    subprocess_readers: tuple[SubprocessReader, ...]
    free_subprocess_readers: list[SubprocessReader]
    read_transaction_slots: FairSemaphore
    transaction_process_slots: FairSemaphore
    free_transaction_processes: list[SubprocessReader]
    connection_budget: ConnectionBudget
    statement_cache_size: int
    allows_sql_on_event_loop: bool
    stop_timeout_seconds: float

    @classmethod
    def for_single_database_actor(
        cls, name: str, config: Config, crash: Callable[[BaseException], None]
    ) -> SqlExecutionResources:
        """Create the resources for a process with one database. Only the database's own limits apply.

        Args:
            name: The name of the threads.
            config: The system's settings.
            crash: Ends the process after a fault that belongs to no database.
        """
        memory = MemoryBudget()
        readers = tuple(
            SubprocessReader(config, keeps_file_open=True) for _ in range(limits.MAX_READER_PROCESSES)
        )
        for_transactions = [
            SubprocessReader(config, keeps_file_open=False) for _ in range(limits.READ_TOKEN_TRANSACTIONS)
        ]
        return cls(
            thread_pool=ThreadPool(
                name,
                memory.stop_query_if_over_budget,
                crash,
                slow_jobs=0,  # one database has fewer connections than `MAX_CONCURRENT_FAST_JOBS`
                blocked_seconds=limits.SLOW_QUERY_THRESHOLD_SECONDS,
                skip_wait_after_seconds=math.inf,
                batches_jobs=False,
            ),
            memory_budget=memory,
            admission_control=AdmissionControl(sys.maxsize),
            long_read_slots=FairSemaphore(limits.MAX_CONCURRENT_SLOW_READS, limits.MAX_CONCURRENT_SLOW_READS),
            large_read_slot=FairSemaphore(1, 1),
            subprocess_reader_slots=FairSemaphore(len(readers), len(readers)),
            subprocess_readers=(*readers, *for_transactions),
            free_subprocess_readers=[*readers],
            read_transaction_slots=FairSemaphore(limits.READ_TRANSACTIONS, limits.READ_TRANSACTIONS),
            transaction_process_slots=FairSemaphore(len(for_transactions), limits.READ_TOKEN_TRANSACTIONS),
            free_transaction_processes=for_transactions,
            connection_budget=ConnectionBudget(sys.maxsize, sys.maxsize),
            statement_cache_size=STATEMENT_CACHE_SIZE,
            allows_sql_on_event_loop=True,
            stop_timeout_seconds=limits.DATABASE_CLOSE_TIMEOUT_SECONDS,
        )

    @classmethod
    def for_shared_host_actor(
        cls, name: str, config: Config, crash: Callable[[BaseException], None]
    ) -> SqlExecutionResources:
        """Create the resources for a host process with many databases. No single database can use them up.

        See `for_single_database_actor` for the arguments.
        """
        memory = SharedMemoryBudget(config)
        readers = tuple(
            SubprocessReader(config, keeps_file_open=True) for _ in range(HOST_SUBPROCESS_READER_COUNT)
        )
        for_transactions = [
            SubprocessReader(config, keeps_file_open=False) for _ in range(HOST_READ_TOKEN_TRANSACTIONS)
        ]
        return cls(
            thread_pool=ThreadPool(
                name,
                memory.stop_query_if_over_budget,
                crash,
                slow_jobs=2 * max_running_guests(config.host_capacity) + MAX_HOST_LONG_READS,
                blocked_seconds=MAX_HOST_LOOP_BLOCK_SECONDS,
                skip_wait_after_seconds=limits.MAX_LOOP_BLOCK_FOR_THREAD_SECONDS,
                batches_jobs=True,
            ),
            memory_budget=memory,
            admission_control=AdmissionControl(MAX_HOST_QUERIES_IN_FLIGHT),
            long_read_slots=FairSemaphore(MAX_HOST_LONG_READS, HOST_LONG_READ_FAIRNESS_THRESHOLD),
            large_read_slot=FairSemaphore(1, 1),
            subprocess_reader_slots=FairSemaphore(len(readers), limits.MAX_READER_PROCESSES),
            subprocess_readers=(*readers, *for_transactions),
            free_subprocess_readers=[*readers],
            read_transaction_slots=FairSemaphore(HOST_READ_TRANSACTIONS, limits.READ_TRANSACTIONS),
            transaction_process_slots=FairSemaphore(len(for_transactions), limits.READ_TOKEN_TRANSACTIONS),
            free_transaction_processes=for_transactions,
            connection_budget=ConnectionBudget(
                config.host_capacity,
                config.sqlite_heap_bytes // HEAP_TO_IDLE_CONNECTIONS_RATIO,
                HOST_PAGE_CACHE_SECONDS,
            ),
            statement_cache_size=HOST_STATEMENT_CACHE_SIZE,
            # Other parameters can make fast SQL slow, and even a short write can wait for the disk. Other databases
            # would wait with it.
            allows_sql_on_event_loop=False,
            stop_timeout_seconds=math.inf,  # the host reports a guest that does not stop
        )

    async def stop(self) -> None:
        """Stop the threads and child processes, and lift the memory limits. Safe to repeat.

        Call this once the databases have stopped or are stuck.
        """
        self.connection_budget.stop()
        for reader in self.subprocess_readers:
            reader.close()
        self.memory_budget.close()
        await self.thread_pool.stop()
