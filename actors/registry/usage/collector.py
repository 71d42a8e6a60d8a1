"""Moves usage from the actors to the catalogue: periodically, before it is read, and before an actor is stopped."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Final, TypeVar

from raylite.actors.migrations import restricted_sql
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.catalogue.gate import CatalogueGate
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.usage import store
from raylite.actors.registry.usage.queries import build_statement
from raylite.actors.registry.usage.sizes import list_sizes
from raylite.protocol import limits
from raylite.protocol.errors import Error, Overloaded
from raylite.protocol.features.usage import HOUR_SECONDS, ReportId, UsageQuery, UsageRows, is_statement_label
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.operations import ListSizes, SizePage
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.actors import DatabaseProcessMethods
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.ports.registry import CollectUsage, ReadUsage

ResultT = TypeVar("ResultT")

_REMEMBERED_ACTORS: Final = 10_000
_CONCURRENT_REPORT_WRITES: Final = 4
_MAX_WAITING_READERS: Final = 64


class UsageCollector:
    """Collects and reads usage. A failed collection loses nothing, because an actor keeps unconfirmed reports."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        gate: CatalogueGate,
        cluster: Cluster,
        host_names: Callable[[], Iterable[str]],
        clock_us: Callable[[], int],
    ) -> None:
        self._catalogue = databases.catalogue
        self._awake = databases.awake_databases
        self._gate = gate
        self._cluster = cluster
        self._host_names = host_names
        self._clock_us = clock_us
        self._stored_by_actor: BoundedStringKeyCache[ReportId] = BoundedStringKeyCache(_REMEMBERED_ACTORS)
        self._write_slots = asyncio.Semaphore(_CONCURRENT_REPORT_WRITES)
        self._read_lock = asyncio.Lock()
        self._reader_count = 0
        self._pruned_hour = 0

    def start(self, queue: WorkQueue) -> None:
        """Collect from all actors periodically, and prune once an hour."""
        seconds = limits.USAGE_COLLECTION_SECONDS
        queue.every(seconds, self._collect_and_prune, "could not store usage", delay_seconds=seconds)
        erase = partial(
            restricted_sql.erase_restricted_sql, self._catalogue.run_statements, store.MERGE_STATEMENT
        )
        queue.every(HOUR_SECONDS, erase, "could not erase the SQL of databases in jurisdictions from usage")

    async def _collect_and_prune(self) -> None:
        errors: list[Error] = []
        await self.collect(errors=errors)
        if self._pruned_hour != (hour := self._current_hour()):
            await store.prune(self._catalogue, hour)
            self._pruned_hour = hour
        if errors:
            raise errors[0]

    async def collect(
        self, database_ids: Sequence[str] | None = None, errors: list[Error] | None = None
    ) -> list[str]:
        """Collect from all hosts, and from the dedicated actors of these databases, by default of all.

        Return the actors that responded. The errors of storing their reports are added to `errors`.
        """
        awake = self._awake
        entries = (awake.entries_by_name[name] for name in awake.databases_with_own_processes)
        dedicated = [
            actor
            for entry in entries
            if database_ids is None or entry.database_id in database_ids
            for actor in entry.processes_by_actor.values()
        ]
        actors = (*self._host_names(), *dedicated)
        return [*compress(actors, await asyncio.gather(*(self._collect_from(one, errors) for one in actors)))]

    async def collect_last_reports(self, actor: str) -> None:
        """Collect from an actor that is about to be killed, without delaying that for long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(limits.ACTOR_STATUS_TIMEOUT_SECONDS):
                await self._collect_from(actor)

    async def erase(self, database_id: str) -> None:
        """Delete a database's usage, also that under its former ids, and ignore later reports. Safe to repeat."""
        await store.erase_usage(self._catalogue, database_id, self._current_hour())

    def _reporter(self, actor: str) -> DatabaseProcessMethods:
        return self._cluster.actor_proxy(
            DatabaseProcessMethods, actor, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS
        )

    async def _collect_from(self, actor: str, errors: list[Error] | None = None) -> bool:
        """Store an actor's reports, and return whether it responded."""
        try:
            reports = await self._reporter(actor).usage_reports(self._stored_by_actor.get(actor, ReportId()))
        except Error:  # the status names the actors that do not respond
            return False
        try:
            for report in reports:
                async with self._write_slots:
                    await store.store_report(self._catalogue, report, self._current_hour(), self._clock_us())
                self._stored_by_actor.put(actor, report.id)
        except Error as error:
            if errors is not None:
                errors.append(error)
        return True

    @handles(CollectUsage, Needs.NOTHING)
    async def collect_before_stop(self, _: CollectUsage) -> None:
        if self._gate.is_open:  # a stop must not wait for the catalogue
            await self.collect()

    @handles(ReadUsage, Needs.QUORUM)
    async def read(self, operation: ReadUsage) -> list[UsageRows]:
        queries = operation.queries

        async def collect_and_read() -> list[UsageRows]:
            actors = await self.collect(queries[0].database_ids)
            statements = [build_statement(one, self._current_hour()) for one in queries]
            results = [await self._catalogue.run_statements(one, expect_read=True) for one in statements]
            return await self._replace_labels(queries, results, actors)

        return await self._in_turn(collect_and_read)

    @handles(ListSizes, Needs.CURRENT_SYSTEM)
    async def list_sizes(self, listing: ListSizes) -> SizePage:
        """List or rank databases by their stored usage."""

        async def collect_and_list() -> SizePage:
            if listing.fresh:
                await self.collect()
            return await list_sizes(self._catalogue, listing, self._current_hour())

        return await self._in_turn(collect_and_list)

    async def _in_turn(self, read: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Readers take turns, so that they cannot occupy the catalogue's read connections."""
        self._reader_count += 1
        try:
            if self._reader_count <= _MAX_WAITING_READERS:
                with suppress(TimeoutError):
                    async with asyncio.timeout(limits.USAGE_READ_SECONDS), self._read_lock:
                        return await read()
            advice = "Try again later, or ask for fewer databases or a shorter period."
            raise Overloaded("the registry is too busy to report usage", self._reader_count, advice)
        finally:
            self._reader_count -= 1

    async def _replace_labels(
        self, queries: Sequence[UsageQuery], results: list[UsageRows], actors: Sequence[str]
    ) -> list[UsageRows]:
        """Put the SQL in place of each statement's label that one of `actors` remembers. The registry keeps none."""
        labels = {
            sql
            for query, rows in zip(queries, results, strict=True)
            if "sql" in query.columns
            for row in rows
            if is_statement_label(sql := row[query.columns.index("sql")])
        }
        if not labels:
            return results
        texts: dict[object, str] = {}

        async def ask(actor: str) -> None:
            with suppress(Error):
                texts.update((await self._reporter(actor).statement_texts(sorted(labels))).items())

        await asyncio.gather(*map(ask, actors))
        return [[tuple(texts.get(value, value) for value in row) for row in rows] for rows in results]

    def _current_hour(self) -> int:
        return self._clock_us() // 1_000_000 // HOUR_SECONDS * HOUR_SECONDS
