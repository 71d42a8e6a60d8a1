"""`raylite demo`: run a multi-region workload and check raylite's consistency guarantees.

Clients run in every region at once. Each writes a row and reads it back from its nearest replica. A client in another
region reads the row immediately, first in a new unconstrained session and then with the writer's bookmark. At the end,
the primary and all replicas are compared.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import statistics
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from raylite.actors.cluster import ray_calls
from raylite.actors.primary.primary import Primary
from raylite.cli.printing import progress
from raylite.cli.printing.progress import show_progress_spinner
from raylite.client import connecting, lifecycle
from raylite.client.admin.by_registry import RegistryAdmin
from raylite.client.database import AsyncDatabase
from raylite.client.execution.results import Meta
from raylite.client.lifecycle import joined_runtime
from raylite.client.sessions import AsyncSession
from raylite.files import dataset
from raylite.protocol import limits
from raylite.protocol.errors import DatabaseExists, Error, Unreachable
from raylite.protocol.operations import CreateDatabase
from raylite.protocol.status import ActorStatus, DatabaseFileCheck
from raylite.protocol.wording import count_with_noun
from raylite.router.background import background
from raylite.runtime.ports.rpc import make_actor_proxy

CLIENTS_PER_REGION = 2
WRITE_INTERVAL_SECONDS = 0.02
INTEGRITY_CHECK_TIMEOUT_SECONDS = 30.0
"""How long the demo waits for the primary and the replicas to reach the same bookmark."""
REPLICA_START_TIMEOUT_SECONDS = 180.0
CREATE_DEMO_TABLE_SQL = (
    "CREATE TABLE IF NOT EXISTS handoffs (region TEXT, client INTEGER, n INTEGER, at REAL)"
)
INSERT_ROW_SQL = "INSERT INTO handoffs VALUES (?, ?, ?, ?)"
FIND_ROW_SQL = "SELECT count(*) AS seen FROM handoffs WHERE region = ? AND client = ? AND n = ?"


class DemoClient:
    """A demo client that writes in one region and reads each write in that region and in another."""

    def __init__(self, number: int, here: AsyncDatabase, there: AsyncDatabase, tally: DemoStatistics) -> None:
        self.client_id = number
        self.home_region_database = here
        self.other_region_database = there
        self.demo_statistics = tally

    async def run(self, until: float) -> None:
        """Write rows and read them back in both regions until the monotonic time `until`."""
        for n in itertools.count():
            if time.monotonic() >= until:
                return
            try:
                await self._write_and_read(n)
            except Error as error:
                self.demo_statistics.errors[str(error)] += 1
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)

    async def _write_and_read(self, n: int) -> None:
        tally = self.demo_statistics
        session = self.home_region_database.with_session()
        await self._insert_row(session, n)
        tally.completed_writes += 1
        fresh = self.other_region_database.with_session()
        marked = self.other_region_database.with_session(session.bookmark)
        tally.stale_reads_without_bookmark += not await self._is_row_visible(
            self.other_region_database, fresh, n
        )
        tally.stale_reads_with_bookmark += not await self._is_row_visible(
            self.other_region_database, marked, n
        )
        tally.stale_reads_of_own_writes += not await self._is_row_visible(
            self.home_region_database, session, n
        )

    async def _insert_row(self, session: AsyncSession, n: int) -> None:
        began = time.perf_counter()
        statement = session.prepare(INSERT_ROW_SQL).bind(
            self.home_region_database.region, self.client_id, n, time.time()
        )
        result = await statement.run()
        self.demo_statistics.write_latencies_ms[self.home_region_database.region].append(
            1000 * (time.perf_counter() - began)
        )
        self.demo_statistics.count_served_query(self.home_region_database.region, result.meta)

    async def _is_row_visible(self, database: AsyncDatabase, session: AsyncSession, n: int) -> bool:
        began = time.perf_counter()
        result = (
            await session.prepare(FIND_ROW_SQL)
            .bind(self.home_region_database.region, self.client_id, n)
            .all()
        )
        self.demo_statistics.read_latencies_ms[database.region].append(1000 * (time.perf_counter() - began))
        self.demo_statistics.reads_by_replicas += not result.meta.served_by_primary
        self.demo_statistics.count_served_query(database.region, result.meta)
        return result.results[0]["seen"] == 1


def run(
    file: Path | None,
    regions: Sequence[str],
    *,
    wan: bool,
    seconds: float,
    data_dir: Path | None,
    as_json: bool,
) -> int:
    """Run the demo. Return 0 if every guarantee held and replicas served their share of the reads, and otherwise 1."""
    console = progress.stderr_console if as_json else progress.console
    with tempfile.TemporaryDirectory(prefix="raylite-demo-") as folder:
        with show_progress_spinner("raylite demo") as step:
            step(f"starting a cluster with the regions {', '.join(regions)}")
            lifecycle.init(data_dir=data_dir or folder, regions=list(regions), wan=wan)
        try:
            return background.run(
                _run_workload_and_report(console, file, tuple(regions), seconds, wan=wan, as_json=as_json)
            )
        finally:
            lifecycle.shutdown()


async def _run_workload_and_report(
    console: Console, file: Path | None, regions: tuple[str, ...], seconds: float, *, wan: bool, as_json: bool
) -> int:
    with show_progress_spinner("raylite demo") as step:
        step("creating the database")
        name = await _create_demo_database()
        databases = [await connecting.connect_async(name, region=region) for region in regions]
        step("loading data")
        loaded = await _load_demo_data(databases[0], file)
        await databases[0].prepare(CREATE_DEMO_TABLE_SQL).run()
        step("waiting for a replica in each region")
        with contextlib.suppress(Unreachable):  # the final checks report a missing replica
            await databases[0].wait_for_replicas(timeout=REPLICA_START_TIMEOUT_SECONDS)
    console.print(
        f"Loaded {count_with_noun(loaded, 'row')}. Running {CLIENTS_PER_REGION} "
        f"clients in each region: {', '.join(regions)}."
    )
    tally = await _run_clients(console, databases, seconds)
    info = await databases[0].info()
    copies = await _run_integrity_checks([one.actor for one in info.actors])
    failings = tally.failure_messages(wan=wan) + _integrity_check_failures(copies, 1 + len(regions))
    if as_json:
        print(format_json_report(tally, info.actors, copies, failings))
    print_report(console, tally, info.actors, copies)
    for failing in failings:
        console.print(failing, style="bold red")
    if not failings:
        console.print(_format_success_message(tally, copies), style="bold green")
    return 1 if failings else 0


async def _create_demo_database() -> str:
    """Create a new database for the demo and return its name.

    A reused data directory has the databases of earlier runs, so the name can be `demo-2` or higher.
    """
    for name in itertools.chain(["demo"], (f"demo-{number}" for number in itertools.count(2))):
        with contextlib.suppress(DatabaseExists):
            return (await RegistryAdmin(joined_runtime).send(CreateDatabase(name))).name
    raise AssertionError("numbers do not end")


async def _load_demo_data(database: AsyncDatabase, file: Path | None) -> int:
    if file is not None:
        return (await database.import_file(file)).changes
    await database.exec(dataset.DEMO_SCHEMA_SQL)
    countries = dataset.countries()
    cities = dataset.cities()
    await database.batch([database.prepare(dataset.INSERT_COUNTRY_SQL).bind(*row) for row in countries])
    await database.batch([database.prepare(dataset.INSERT_CITY_SQL).bind(*row) for row in cities])
    return len(countries) + len(cities)


async def _run_clients(
    console: Console, databases: Sequence[AsyncDatabase], seconds: float
) -> DemoStatistics:
    """Run the demo's clients concurrently and return their counts. Each write is also read from another region."""
    tally = DemoStatistics(tuple(one.region for one in databases))
    following = [*databases[1:], databases[0]]
    pairs = [pair for pair in zip(databases, following, strict=True) for _ in range(CLIENTS_PER_REGION)]
    clients = [DemoClient(number, here, there, tally) for number, (here, there) in enumerate(pairs)]
    until = time.monotonic() + seconds
    with Live(render_live_statistics(tally), console=console, transient=True, refresh_per_second=4) as view:
        running = asyncio.gather(*(client.run(until) for client in clients))
        while not running.done():
            await asyncio.wait([running], timeout=0.25)
            view.update(render_live_statistics(tally))
        await running
    return tally


async def _run_integrity_checks(actors: Sequence[str]) -> list[DatabaseFileCheck]:
    """Return the integrity check and digest of each actor's database file, all at the same bookmark.

    The checks repeat until the bookmarks agree. Writes have stopped, so every healthy replica catches up.
    An actor whose check raises an error is left out of the result.
    """
    copies: list[DatabaseFileCheck] = []
    async with asyncio.timeout(INTEGRITY_CHECK_TIMEOUT_SECONDS):
        while True:
            # A replica has the same method as a primary.
            checks = [
                make_actor_proxy(Primary, ray_calls.call, actor, INTEGRITY_CHECK_TIMEOUT_SECONDS).check()
                for actor in actors
            ]
            found = await asyncio.gather(*checks, return_exceptions=True)
            copies = [one for one in found if isinstance(one, DatabaseFileCheck)]
            if len({one.bookmark for one in copies}) == 1:
                return copies
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)


def _integrity_check_failures(copies: Sequence[DatabaseFileCheck], expected: int) -> list[str]:
    """Return a message for each primary or replica that is missing, corrupt or different from the others."""
    found = [f"{one.actor} is corrupt: {'; '.join(one.problems)}" for one in copies if one.problems]
    if len(copies) != expected:
        found.append(f"Only {len(copies)} of the {expected} copies of the database could be checked.")
    if len({(one.bookmark, one.digest) for one in copies}) > 1:
        found.append("The primary and the replicas do not all hold the same data.")
    return found


def _format_success_message(tally: DemoStatistics, copies: Sequence[DatabaseFileCheck]) -> str:
    return (
        f"All checks passed for {count_with_noun(tally.completed_writes, 'write')}. Every session read its own write. "
        f"Reads from another region: {tally.stale_reads_without_bookmark:,} stale "
        "without the bookmark, 0 stale with the bookmark. "
        f"All {len(copies)} copies of the database are intact and identical."
    )


def render_live_statistics(tally: DemoStatistics) -> RenderableType:
    """Render the tables of stale reads and latencies that are shown while the demo runs."""
    return Group(_stale_reads_table(tally), _build_latency_table(tally))


def print_report(
    console: Console,
    tally: DemoStatistics,
    statuses: Sequence[ActorStatus],
    copies: Sequence[DatabaseFileCheck],
) -> None:
    """Print the demo's tables of stale reads, latencies, replication lag and database file checks."""
    console.print(
        _stale_reads_table(tally),
        _build_latency_table(tally),
        _replication_lag_table(statuses),
        _integrity_check_table(copies),
    )


def format_json_report(
    tally: DemoStatistics,
    statuses: Sequence[ActorStatus],
    copies: Sequence[DatabaseFileCheck],
    failings: Sequence[str],
) -> str:
    """Return the demo's report as JSON."""
    facts = {
        "holds": not failings,
        "failings": failings,
        "handed_on": tally.completed_writes,
        "reads_by_replicas": tally.reads_by_replicas,
        "stale_without_bookmark": tally.stale_reads_without_bookmark,
        "stale_with_bookmark": tally.stale_reads_with_bookmark,
        "stale_own_writes": tally.stale_reads_of_own_writes,
        "queries": {
            f"{region} by {server}": count
            for (region, server), count in tally.queries_by_region_and_server.items()
        },
        "write_ms_median": {
            region: statistics.median(found) for region, found in tally.write_latencies_ms.items()
        },
        "read_ms_median": {
            region: statistics.median(found) for region, found in tally.read_latencies_ms.items()
        },
        "confirm_lag_ms": {one.region: one.confirm_lag_ms for one in statuses if one.role == "replica"},
        "copies": [
            {"actor": one.actor, "bookmark": one.bookmark, "digest": one.digest, "problems": one.problems}
            for one in copies
        ],
        "errors": dict(tally.errors),
    }
    return json.dumps(facts, indent=2)


def _stale_reads_table(tally: DemoStatistics) -> Table:
    table = Table("reader", "reads", "stale reads", title="Reading a row immediately after it was written")
    table.add_row(
        "the writer's own session",
        str(tally.completed_writes),
        _colored_stale_read_count(tally.stale_reads_of_own_writes),
    )
    table.add_row(
        "another region, without the writer's bookmark",
        str(tally.completed_writes),
        str(tally.stale_reads_without_bookmark),
    )
    table.add_row(
        "another region, with the writer's bookmark",
        str(tally.completed_writes),
        _colored_stale_read_count(tally.stale_reads_with_bookmark),
    )
    return table


def _colored_stale_read_count(stale: int) -> Text:
    return Text(str(stale), "bold red" if stale else "bold green")


def _build_latency_table(tally: DemoStatistics) -> Table:
    table = Table(
        "region", "write (ms)", "read (ms)", "queries served by", title="Median latency by client region"
    )
    for region in tally.regions:
        served = [
            (server, count)
            for (caller, server), count in sorted(tally.queries_by_region_and_server.items())
            if caller == region
        ]
        who = ", ".join(f"{server}: {count}" for server, count in served)
        table.add_row(
            region,
            _format_median(tally.write_latencies_ms[region]),
            _format_median(tally.read_latencies_ms[region]),
            who,
        )
    return table


def _format_median(found: Sequence[float]) -> str:
    return f"{statistics.median(found):.1f}" if found else ""


def _replication_lag_table(statuses: Sequence[ActorStatus]) -> Table:
    table = Table("replica", "lag (ms)", title="Replication lag")
    for one in statuses:
        if one.role == "replica":
            table.add_row(one.region, "" if one.confirm_lag_ms is None else f"{one.confirm_lag_ms:.1f}")
    return table


def _integrity_check_table(copies: Sequence[DatabaseFileCheck]) -> Table:
    table = Table(
        "actor", "bookmark", "pages", "digest", "integrity", title="Check of the primary and the replicas"
    )
    for one in copies:
        integrity = "; ".join(one.problems) or "ok"
        table.add_row(one.actor, one.bookmark, str(one.page_count), one.digest[:16], integrity)
    return table


class DemoStatistics:
    """The statistics that the demo's clients collect: writes, stale reads, errors and latencies.

    Latencies are in milliseconds, by client region. Queries are counted by client region and server.
    """

    def __init__(self, regions: tuple[str, ...]) -> None:
        self.regions = regions
        self.queries_by_region_and_server: Counter[tuple[str, str]] = Counter()
        self.write_latencies_ms: defaultdict[str, list[float]] = defaultdict(list)
        self.read_latencies_ms: defaultdict[str, list[float]] = defaultdict(list)
        self.completed_writes = self.reads_by_replicas = 0
        self.stale_reads_of_own_writes = self.stale_reads_without_bookmark = (
            self.stale_reads_with_bookmark
        ) = 0
        self.errors: Counter[str] = Counter()

    def failure_messages(self, *, wan: bool) -> list[str]:
        """Return a message for each violated guarantee, and for each guarantee that the run failed to exercise."""
        found = [
            f"{count_with_noun(count, 'query', 'queries')} failed: {error}"
            for error, count in self.errors.items()
        ]
        if not self.completed_writes:
            return [*found, "No client completed a write, so consistency was not tested."]
        if self.stale_reads_of_own_writes:
            found.append(f"Sessions that did not see their own write: {self.stale_reads_of_own_writes:,}.")
        if self.stale_reads_with_bookmark:
            found.append(
                f"Reads that were stale despite the writer's bookmark: {self.stale_reads_with_bookmark:,}."
            )
        reads = sum(map(len, self.read_latencies_ms.values()))
        if 2 * self.reads_by_replicas < reads:
            found.append(
                f"Replicas served only {self.reads_by_replicas} of {reads} reads, so they were lagging or not running. "
                "To investigate, run the demo with --data DIR and read DIR/logs/raylite.jsonl."
            )
        if wan and not self.stale_reads_without_bookmark:
            found.append(
                "No read without the bookmark was stale, so this run does not show the effect of bookmarks. "
                "Use --seconds to run the demo for longer."
            )
        return found

    def count_served_query(self, region: str, meta: Meta) -> None:
        """Count a query under the primary or replica that served it."""
        server = "primary" if meta.served_by_primary else f"replica {meta.served_by_region}"
        self.queries_by_region_and_server[region, server] += 1
