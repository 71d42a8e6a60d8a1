"""The measured tables of the README and the manual, from benchmarks/results.json.

A page asks for a table with `<!-- figures: NAME -->`, and the text up to `<!-- end -->` is replaced.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from statistics import median
from typing import Any

from tools.reference.markdown import table

Results = dict[str, dict[str, Any]]

_MARKED = re.compile(r"(<!-- figures: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_LATENCIES = {
    "write_ms": "Write",
    "read_ms": "Read",
    "primary_read_ms": "Read at the primary",
    "transaction_ms": "Transfer",
    "lag_ms": "Replica lag",
}
_QUERY_LATENCIES = {key: label for key, label in _LATENCIES.items() if key != "transaction_ms"}
_CPU_TIMES = {key.replace("_ms", "_cpu_ms"): label for key, label in _LATENCIES.items() if key != "lag_ms"}
_RATES = {"writes": "Writes/s", "reads": "Reads/s", "transactions": "Transfers/s"}
_REGIONAL_OPERATIONS = {
    "session_read": "Read in a session",
    "read": "Read without a session, at the primary",
    "write": "Write",
    "read_after_write": "Read that write back in the session",
    "lag": "The replica's lag",
    "page_with_bookmark": "Page of ten ORM queries, with a bookmark",
    "page": "Page of ten ORM queries, with the defaults",
    "snapshot": "Read-only transaction of five reads, with `anywhere`",
    "batch": "Batch of five reads and writes",
    "transaction": "Interactive transaction of five statements",
    "first_awake": "A tenant's first read in the region",
    "first_hibernating": "The same after hibernation",
    "nearby_awake": "From that first read until the tenant's reads are local",
    "nearby_hibernating": "The same after hibernation",
}
_REGIONAL_HEADLINES = (
    "session_read",
    "read",
    "write",
    "read_after_write",
    "lag",
    "page_with_bookmark",
    "transaction",
    "first_awake",
)


def fill(text: str, results: Results) -> str:
    """Return the page with all its tables up to date."""
    return _MARKED.sub(lambda found: f"{found[1]}\n{_build(found[2], results)}\n\n{found[3]}", text)


class _TrackedResults(dict[str, dict[str, Any]]):
    """Notes the machine of each run that a table looks up."""

    def __init__(self, results: Results) -> None:
        super().__init__(results)
        self.machines: set[str] = set()

    def __getitem__(self, name: str) -> dict[str, Any]:
        run = super().__getitem__(name)
        self.machines.add(run["machine"])
        return run


def _build(name: str, results: Results) -> str:
    tracked = _TrackedResults(results)
    text = _TABLES[name](tracked)
    if len(tracked.machines) > 1:
        raise ValueError(f"the table {name!r} mixes machines: {sorted(tracked.machines)}")
    return text


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def _systems(run: dict[str, Any], columns: dict[str, str], peer: str = "") -> str:
    """Tabulate each system's medians, and raylite's ratio to the peer."""
    medians = {
        one["system"]: {key: median(one[key]) for key in columns if one[key]} for one in run["systems"]
    }
    rows = [[name, *(_cell(key, found.get(key)) for key in columns)] for name, found in medians.items()]
    if peer:
        rows += [
            [f"*{name} ÷ {peer}*", *(_ratio(found.get(key), medians[peer].get(key)) for key in columns)]
            for name, found in medians.items()
            if name.startswith("raylite")
        ]
    return table(["System", *columns.values()], rows)


def _ratio(ours: float | None, theirs: float | None) -> str:
    return f"{ours / theirs:.2f}" if ours and theirs else "n/a"


def _cell(key: str, value: float | None) -> str:
    return "n/a" if value is None else _number(value) + " ms" * key.endswith("_ms")


def _headline(results: Results) -> str:
    run = results["headline"]
    clients, tenants = f"{run['clients']} clients", f"{run['tenants']} tenants"
    rows = {
        "read_ms": ("One database: read one row", " ms"),
        "write_ms": ("One database: update one row", " ms"),
        "reads": (f"One database: reads by {clients}", "/s"),
        "writes": (f"One database: updates by {clients}", "/s"),
        "transfers": (f"One database: interactive transactions by {clients}", "/s"),
        "tenant_reads": (f"{tenants}: reads by {clients}", "/s"),
        "tenant_writes": (f"{tenants}: updates by {clients}", "/s"),
        "lost_machine_seconds": ("A machine loses power: pause of writes", " s"),
    }

    def cell(key: str, column: str, unit: str) -> str:
        rounds = run["figures"].get(key, {}).get(column)
        return _number(median(rounds)) + unit if rounds else "not measured"

    return table(
        (f"Medians at commit {run['commit']}", "raylite in the cluster", "raylite by URL", "PostgreSQL"),
        (
            (label, *(cell(key, column, unit) for column in ("direct", "url", "postgres")))
            for key, (label, unit) in rows.items()
        ),
    )


def _regions(results: Results, names: Iterable[str]) -> str:
    run = results["regions"]

    def cell(ms: float) -> str:
        return f"{ms:,.0f} ms" if ms >= 10 or ms == 0 else f"{ms:.1f} ms"

    return table(
        (
            f"Medians at commit {run['commit']}",
            "raylite in the cluster",
            "raylite by URL",
            "Physical minimum",
        ),
        (
            (
                _REGIONAL_OPERATIONS[name],
                *(cell(run["figures"][name][column]["median_ms"]) for column in ("direct", "url")),
                cell(run["figures"][name]["minimum_ms"]),
            )
            for name in names
        ),
    )


def _regions_in_full(results: Results) -> str:
    lookups = results["regions"]["lookups"]
    places = f"The registry ran in `{lookups['registry']}`, and the routing actor in `{lookups['routing']}`."
    return f"{_regions(results, _REGIONAL_OPERATIONS)}\n\n{places}"


def _regional_requests(results: Results) -> str:
    times = results["regions"]["requests"]
    labels = {
        "django_page": "A page of ten reads",
        "django_transaction": "A writing transaction of five statements",
        "wagtail_page": "Wagtail: view a page",
        "wagtail_publish": "Wagtail: publish it",
    }
    return table(
        ("Django with `ATOMIC_REQUESTS`", "Defaults", "With the middleware"),
        (
            (label, *(f"{times[name][one]:,.0f} ms" for one in ("defaults", "regions")))
            for name, label in labels.items()
        ),
    )


def _capacity(results: Results) -> str:
    run = results["tenants"]
    first_step = run["databases"] + (run["total"] - run["databases"]) // 10
    total = f"{run['total']:,} databases"
    return _measurements(
        ("Memory of an idle node with one database", f"{results['idle']['stages']['one']['mb']:,.0f} MB"),
        (f"Memory with {first_step:,} databases", f"{run['total_mb'][1]:,} MB"),
        (f"Memory with {total}, after the skewed load", f"{run['total_mb'][-1]:,} MB"),
        ("Creating databases and writing to them", f"{run['created_per_second']:.0f}/s"),
        (f"Queries of the skewed load over {total}", f"{run['skewed_per_second']:.0f}/s"),
        ("Errors while creating and querying them", str(run["errors"])),
    )


def _fleet(results: Results) -> str:
    systems = ("raylite", "Python floor", "PostgreSQL")
    return table(
        ("Requests per second", *systems),
        (
            (load, *(_number(median(rates[one])) if one in rates else "n/a" for one in systems))
            for load, rates in results["fleet"]["rates"].items()
        ),
    )


def _cost(kind: str, memory_mb: float, create_ms: float, wake_ms: float) -> str:
    return table(
        (f"A {kind} database", "Result"),
        [
            ("Private memory when idle, with three replicas", f"{_number(memory_mb)} MB"),
            ("Creating it and writing to it", f"{create_ms:.0f} ms"),
            ("First query after hibernation", f"{wake_ms:.0f} ms"),
        ],
    )


def _hosted_cost(results: Results) -> str:
    run = results["tenants"]
    return _cost("hosted", run["memory_mb_with_replicas"], run["create_ms"], run["wake_ms"])


def _dedicated_cost(results: Results) -> str:
    run, wakes = results["awake"], results["hibernation"]["wake_seconds"]
    return _cost("dedicated", run["mb_each"], run["first_write_seconds"] * 1000, median(wakes) * 1000)


def _durability(results: Results) -> str:
    systems = [one for name, run in results.items() if name in ("queries", "http") for one in run["systems"]]
    stored = {one["system"].partition(",")[0]: one["acknowledged"] for one in systems}
    return table(("System", "An acknowledged write is"), stored.items())


def _measurements(*rows: Sequence[str]) -> str:
    return table(("Measurement", "Result"), rows)


def _bulk(results: Results) -> str:
    bulk = results["queries"]["bulk"]
    rows = f"{bulk['rows']:,} rows"
    return table(
        ("Operation", "Time relative to SQLite"),
        [
            (f"Insert {rows}, {bulk['rows_per_call']:,} per `run_many`", f"{1 / bulk['write_ratio']:.1f}×"),
            (f"Read {rows} in one query", f"{1 / bulk['read_ratio']:.1f}×"),
        ],
    )


def _failover(results: Results) -> str:
    pauses = results["failover"]["pause_seconds"]
    return _measurements(
        (f"Median pause of {len(pauses)} failovers", f"{median(pauses):.2f} s"),
        ("Longest pause", f"{max(pauses):.2f} s"),
    )


def _recovery(results: Results) -> str:
    return _measurements(
        *(
            (f"{int(count):,} databases, median of {len(seconds)}", f"{median(seconds):.1f} s")
            for count, seconds in results["recovery"]["seconds"].items()
        )
    )


def _outage(results: Results) -> str:
    run = results["outage"]
    return _measurements(
        (f"Rows that {run['tenants']} tenants wrote during the outage", f"{run['backlog_mb']:,.0f} MB"),
        ("Time until the bucket has them all", f"{run['drain_seconds']:.0f} s"),
        (f"Failover of the host's {run['killed_databases']} databases", f"{run['failover_seconds']:.1f} s"),
        ("Reads of the busiest follower", f"{run['read_factor']:.2f} times those rows"),
        ("Reads of all followers", f"{run['total_read_factor']:.2f} times those rows"),
        ("Writes that failed and were repeated", f"{run['failed_writes']:,}"),
        ("Median write meanwhile", f"{run['write_p50_ms']:,.0f} ms"),
    )


def _history(results: Results) -> str:
    def cost(rounds: Sequence[Sequence[float]]) -> str:
        seconds, requests = zip(*rounds, strict=True)
        return f"{median(seconds):.2f} s, at most {max(requests)} requests"

    return table(
        ("Uploads", "Objects", "Size", "First query", "Second backup"),
        [
            (
                f"{int(uploads):,}",
                f"{one['objects']:,}",
                f"{one['mb']:,.1f} MB",
                cost(one["open"]),
                cost(one["backup"]) if one["backup"] else "",
            )
            for uploads, one in results["history"]["by_uploads"].items()
        ],
    )


def _soak(results: Results) -> str:
    samples = results["soak"]["by_minute"]
    units = {"memory_kb": 1000, "descriptors": 1, "threads": 1, "disk_kb": 1000}

    def span(name: str, first: int) -> str:
        values = [one / units[name] for one in samples[name][first : first + 5]]
        return f"{min(values):,.0f} to {max(values):,.0f}"

    return table(
        ("Minutes", "Private memory, MB", "Descriptors", "Threads", "Data directory, MB"),
        [
            (f"{first + 1} to {first + 5}", *(span(name, first) for name in units))
            for first in range(0, len(samples["threads"]), 5)
        ],
    )


def _footprint(results: Results) -> str:
    awake, run = results["awake"], results["hibernation"]
    added = {key: run["hibernating"][key] - run["empty"][key] for key in ("memory_mb", "files_mb")}
    return _measurements(
        ("Starting Ray and raylite with `init`", f"{awake['start_seconds']:.1f} s"),
        (
            "Ray and raylite without databases",
            f"{awake['base_processes']} processes, {awake['base_mb']:,.0f} MB",
        ),
        (
            "Each dedicated database, with three replicas",
            f"{awake['processes_each']:.0f} processes, "
            f"{awake['busy_share_each']:.1%} of the machine's CPU when idle",
        ),
        (
            f"{run['databases']:,} new, hibernating databases together",
            f"{added['memory_mb']:.0f} MB of memory, {added['files_mb']:.0f} MB of disk",
        ),
        ("Creating a database without using it", f"{run['create_ms']:.1f} ms"),
        (
            "Slowest first query of a hibernating database without replicas",
            f"{max(run['wake_seconds']):.2f} s",
        ),
    )


def _tenants(results: Results) -> str:
    run = results["tenants"]
    killed, neighbour, migration = run["killed_host"], run["neighbour"], run["migration"]
    neighbours = {
        "idle": "is idle",
        "long_query": "runs a query for 20 s",
        "out_of_memory": "exhausts its memory",
    }
    return _measurements(
        (
            f"Creating a database and writing to it, median of {run['databases']:,}",
            f"{run['create_ms'] / run['postgres_create_ms']:.2f}× PostgreSQL's {run['postgres_create_ms']:.0f} ms",
        ),
        ("Each idle database", f"{run['memory_mb']:.1f} MB, {run['idle_millicores']:.2f} millicores"),
        (
            f"Killing a host with {killed['databases']} databases",
            f"{killed['in_use_seconds']:.1f} s until four in use write again, {killed['all_seconds']:.1f} s for all",
        ),
        *(
            (
                f"p99 of a query while another database in its host {activity}",
                f"{neighbour[key]['p99_ms']:.0f} ms, {neighbour[key]['failures']} failures",
            )
            for key, activity in neighbours.items()
        ),
        (
            f"Migrating {migration['databases']:,} databases, killed halfway and resumed",
            f"{migration['seconds']:.0f} s",
        ),
        *(
            (
                f"The request behind `raylite {command}`, with {run['total']:,} databases",
                f"{run['operator_ms_all'][command]:.0f} ms",
            )
            for command in ("status", "list")
        ),
    )


def _idle(results: Results) -> str:
    run = results["idle"]
    labels = {
        "ray": "Ray alone, with the same options",
        "empty_actors": "Ray with 11 empty actors",
        "one": "raylite with one dedicated database",
        "recent": f"With {run['databases']:,} hosted databases, 15 s after the last write",
        "settled": "The same, 90 s after the last write",
    }
    return table(
        ("Idle system", "Processes", "Private memory", "Millicores", "Millicores per hosted database"),
        (
            (
                labels[stage],
                str(one["processes"]),
                f"{one['mb']:,.0f} MB",
                f"{one['millicores']:.0f}",
                f"{one['millicores_each']:.3f}" if "millicores_each" in one else "",
            )
            for stage, one in run["stages"].items()
        ),
    )


def _loading(results: Results) -> str:
    run = results["loading"]
    ways = {
        "csv": "Load CSV",
        "parquet": "Load Parquet",
        "arrow": "Load an Arrow stream",
        "iterate": "Iterate",
    }
    sizes = table(
        ("Time, and rise of the client's memory", *(f"{size['rows']:,} rows" for size in run["sizes"])),
        (
            (
                label,
                *(f"{size[way]['seconds']:.1f} s, {size[way]['rss_rise_mb']} MB" for size in run["sizes"]),
            )
            for way, label in ways.items()
        ),
    )
    rates = run["rows_per_second"]
    peers = {"postgres_copy": "PostgreSQL's COPY", "load": "`load`", "run_many": "`run_many`, not atomic"}
    compared = table(
        (f"Inserting a CSV file of {run['compared_rows']:,} rows", "Rows/s", "Relative"),
        (
            (label, f"{rates[way]:,}", f"{rates[way] / rates['postgres_copy']:.2f}×")
            for way, label in peers.items()
        ),
    )
    return f"{sizes}\n\n{compared}"


def _watch(results: Results) -> str:
    run = results["watch"]
    columns = {
        "write_ms": "Write acknowledged",
        "delay_ms": "One listener has it",
        "crowd_ms": f"{run['crowd']} listeners have it",
    }
    return _systems(run, columns, "PostgreSQL, NOTIFY")


def _fork(results: Results) -> str:
    run = results["fork"]
    forked = median(run["fork_seconds"])
    return _measurements(
        (f"Copy and fsync a file of {run['megabytes']:,.0f} MB", f"{run['copy_seconds']:.1f} s"),
        ("Fork that database and count its rows", f"{forked:.1f} s ({forked / run['copy_seconds']:.1f}×)"),
    )


def _abuse(results: Results) -> str:
    return table(
        ("The abuser sends", "Other tenant's errors", "Median", "99th percentile", "Gateway's peak memory"),
        [
            (
                one["what"],
                str(one["errors"]),
                *(_cell(key, one[key]) for key in ("median_ms", "p99_ms")),
                f"{one['peak_mb']:,} MB",
            )
            for one in results["abuse"]["kinds"]
        ],
    )


def _size(results: Results) -> str:
    run = results["size"]
    labels = {
        "fill": f"Fill, at {run['megabytes'] / run['steps']['fill']['seconds']:.0f} MB/s",
        "failover": "Kill the primary, and write",
        "replica": "Build a replica while writes continue",
        "restore": "Restore, to undo five deletions",
        "verify": "Verify",
        "past": "First read of the recent past",
        "fork": "Fork, and read the fork",
    }
    return table(
        (
            f"Database of {run['megabytes'] / 1000:g} GB",
            "Time",
            "Peak disk",
            "Peak memory",
            "Largest process",
        ),
        (
            (
                labels[name],
                f"{one['seconds']:.1f} s",
                f"{one['disk_gb']:.0f} GB",
                f"{one['memory_gb']:.1f} GB",
                f"{one['largest_process_gb']:.2f} GB",
            )
            for name, one in run["steps"].items()
        ),
    )


def _read_sql(results: Results) -> str:
    run = results["read-sql"]
    later = {name: median(seconds[1:]) for name, seconds in run["seconds"].items()}
    baseline = next(iter(later.values()))
    return table(
        (f"Reading {run['rows']:,} rows into Arrow", "First read", "Later reads", "Relative"),
        (
            (name, f"{run['seconds'][name][0]:.1f} s", f"{seconds:.1f} s", f"{seconds / baseline:.1f}×")
            for name, seconds in later.items()
        ),
    )


def _calls(results: Results) -> str:
    run = results["calls"]
    rates = {way["name"]: median(way["per_second"]) for way in run["ways"]}
    baseline = rates["PostgreSQL, interactive"]
    return table(
        ("Transfer", "Latency, one caller", f"Transfers/s, {run['callers']} callers", "Rate ÷ PostgreSQL's"),
        (
            (
                way["name"],
                f"{_number(median(way['latency_ms']))} ms",
                _number(rates[way["name"]]),
                f"{rates[way['name']] / baseline:.2f}×",
            )
            for way in run["ways"]
        ),
    )


def _runs(results: Results) -> str:
    rows_by_machine: dict[str, list[tuple[str, ...]]] = {}
    for run in results.values():
        machine, _, ray_version = run["machine"].partition(", Ray ")
        row = (f"`{run['command']}`", run["date"], run.get("commit", ""), ray_version, str(run["load"]))
        rows_by_machine.setdefault(machine, []).append(row)
    return "\n\n".join(
        f"Machine: {machine}.\n\n{table(('Command', 'Date', 'Commit', 'Ray', 'Load average at start'), rows)}"
        for machine, rows in rows_by_machine.items()
    )


def _vectors(results: Results) -> str:
    run = results["vectors"]
    labels = {
        "raylite": "raylite, in a session",
        "pgvector": f"pgvector {run['pgvector_version']}, HNSW with `ef_search` {run['ef_search']}",
        "numpy": "NumPy, brute force",
    }
    builds = {name: f"{seconds:.0f} s" for name, seconds in run["build_seconds"].items()}
    rows = [(label, run["systems"][name], builds.get(name, "")) for name, label in labels.items()]
    rows += [
        (f"raylite, filter matching {share}% of the rows", one, "") for share, one in run["filtered"].items()
    ]
    return table(
        (
            f"{run['rows']:,} vectors of {run['dimensions']} dimensions",
            "Recall@10",
            "Median",
            "p99",
            "Index build",
        ),
        (
            (label, f"{one['recall']:.3f}", f"{one['p50_ms']:.1f} ms", f"{one['p99_ms']:.1f} ms", build)
            for label, one, build in rows
        ),
    )


def _wagtail(results: Results) -> str:
    return table(
        ("Action", "Requests", "File", "By URL", "Ratio"),
        (
            (
                name,
                f"{one['requests']:g}",
                f"{one['file_ms']:.0f} ms",
                f"{one['url_ms']:.0f} ms",
                f"{one['ratio']:.1f}",
            )
            for name, one in results["wagtail"]["actions"].items()
        ),
    )


_TABLES: dict[str, Callable[[Results], str]] = {
    "regions": _regions_in_full,
    "regional-requests": _regional_requests,
    "regions-in-brief": lambda results: _regions(results, _REGIONAL_HEADLINES),
    "headline": _headline,
    "capacity": _capacity,
    "fleet": _fleet,
    "hosted-cost": _hosted_cost,
    "dedicated-cost": _dedicated_cost,
    "durability": _durability,
    "latency": lambda results: _systems(results["queries"], _QUERY_LATENCIES, "PostgreSQL"),
    "cpu": lambda results: _systems(results["queries"], _CPU_TIMES, "PostgreSQL"),
    "throughput": lambda results: _systems(
        results["queries"], {key: _RATES[key] for key in ("writes", "reads")}, "PostgreSQL"
    ),
    "http": lambda results: _systems(
        results["http"],
        {"write_ms": "Write", "read_ms": "Read", "transaction_ms": "Transfer", **_RATES},
        "D1 in workerd",
    ),
    "wagtail": _wagtail,
    "abuse": _abuse,
    "recovery": _recovery,
    "outage": _outage,
    "history": _history,
    "soak": _soak,
    "bulk": _bulk,
    "loading": _loading,
    "failover": _failover,
    "footprint": _footprint,
    "tenants": _tenants,
    "idle": _idle,
    "watch": _watch,
    "fork": _fork,
    "size": _size,
    "read-sql": _read_sql,
    "calls": _calls,
    "vectors": _vectors,
    "runs": _runs,
}
