"""The measured tables of the README and the manual, from benchmarks/results.json.

A page asks for a table with `<!-- figures: NAME -->`, and the text up to `<!-- end -->` is replaced.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from statistics import geometric_mean, median
from typing import Any

from tools.reference.markdown import table

Results = dict[str, dict[str, Any]]

_MARKED = re.compile(r"(<!-- figures: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
MAIN_RUNS = "regions", "headline", "transactions", "failures", "cost"
"""The five tables of docs/performance.md. Each is the output of the benchmark with that name."""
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


_FAILURES = {
    "process": "The processes of a host and of a dedicated primary are killed.",
    "shutdown": "A worker shuts down.",
    "power": "A worker loses power.",
    "return": "That worker boots again.",
    "isolation": "A worker is isolated, and returns.",
    "head": "Ray's head loses power.",
    "headless": "A worker loses power while the head is down.",
    "region": "**A region loses power.**",
    "region_return": "That region boots again.",
    "fleet_half": "The region loses power with {tenants} more tenants: half of them write again.",
    "fleet_all": "All {tenants} write again.",
}
_SLEEPERS = {
    "": "A region loses power with {count:,} tenants, of which {in_use} are in use.",
    "_unused": "An unused one gets its first query.",
    "_return": "That region boots again.",
    "_back": "Time from its start until all {count:,} are back, which is no pause.",
}


def fill(text: str, results: Results) -> str:
    """Return the page with all its tables up to date."""
    return _MARKED.sub(lambda found: f"{found[1]}\n{_TABLES[found[2]](results)}\n\n{found[3]}", text)


def check_main_runs(results: Results) -> None:
    """Raise ValueError unless the five main runs have one unchanged commit, one machine and one Python."""
    conditions = {name: (results[name]["commit"], results[name]["machine"]) for name in MAIN_RUNS}
    listed = "".join(f"\n  {name}: {commit}, {machine}" for name, (commit, machine) in conditions.items())
    if not all(re.fullmatch("[0-9a-f]+", commit) for commit, _ in conditions.values()):
        raise ValueError(f"Commit your changes, and run these benchmarks again:{listed}")
    if len({*conditions.values()}) > 1:
        raise ValueError(f"Run these benchmarks at one commit, on one machine, with one Python:{listed}")


def _conditions(results: Results) -> str:
    run = results[MAIN_RUNS[0]]
    return f"All five tables are from commit {run['commit']}, on one machine: {run['machine']}."


def _rounds(run: dict[str, Any]) -> str:
    return "One round" if run["rounds"] == 1 else f"Medians of {run['rounds']} rounds"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def _cell(key: str, value: float | None) -> str:
    return "n/a" if value is None else _number(value) + " ms" * key.endswith("_ms")


def _headline(results: Results, *, in_brief: bool = False) -> str:
    run = results["headline"]
    columns = {
        "read_ms": "Read",
        **({} if in_brief else {"replica_read_ms": "Read at a replica"}),
        "update_ms": "Update",
        "reads": "Reads/s",
        "updates": "Updates/s",
        "tenant_reads": f"Reads/s, {run['tenants']} tenants",
        "tenant_updates": f"Updates/s, {run['tenants']} tenants",
    }
    return table(
        (_rounds(run), *columns.values(), *(() if in_brief else ["A write is flushed by"])),
        (
            (
                one["name"],
                *(_cell(key, median(one[key]) if key in one else None) for key in columns),
                *(() if in_brief else [one["flushed_by"]]),
            )
            for one in run["systems"]
            if not in_brief or one["name"] in ("raylite in the cluster", "raylite by URL", "PostgreSQL")
        ),
    )


def _transactions(results: Results) -> str:
    run = results["transactions"]
    rates = {way["name"]: median(way["per_second"]) for way in run["ways"]}
    return table(
        (_rounds(run), "One caller", f"Transfers/s, {run['callers']} callers", "Rate ÷ PostgreSQL's"),
        (
            (
                way["name"],
                f"{_number(median(way['latency_ms']))} ms",
                _number(rates[way["name"]]),
                f"{rates[way['name']] / rates['PostgreSQL, interactive']:.2f}",
            )
            for way in run["ways"]
        ),
    )


def _failures(results: Results) -> str:
    run = results["failures"]

    def cell(seconds: Sequence[float] | None) -> str:
        return f"{median(seconds):.1f} s" if seconds else "not measured"

    labels = _FAILURES | {
        f"sleepers_{count}{suffix}": label.format(count=count, in_use=run["in_use"])
        for count in run.get("sleepers", ())
        for suffix, label in _SLEEPERS.items()
    }
    return table(
        (_rounds(run), "Pause in the cluster", "Pause by URL", "Failed queries"),
        (
            (
                label.format(tenants=run["tenants"]),
                *(cell(run["seconds"][event].get(column)) for column in ("direct", "url")),
                str(run["failed_queries"].get(event, "")),
            )
            for event, label in labels.items()
        ),
    )


def _failures_in_brief(results: Results) -> str:
    run = results["failures"]
    power, region, fleet = (median(run["seconds"][one]["url"]) for one in ("power", "region", "fleet_all"))
    return (
        f"`just bench failures`: writes by URL pause for {power:.1f} s when one of five machines loses power, and for "
        f"{region:.1f} s when one of three regions does, with Ray's head and the primaries of {run['databases']} "
        f"databases. With {run['tenants']} more tenants, which must be downloaded, the last one waits {fleet:.0f} s."
    )


def _cost(results: Results) -> str:
    run = results["cost"]
    labels = {
        "ray": "An idle Ray node",
        "node": "The same with raylite, without databases",
        "shared": "Each of {count:,} hosted databases",
        "shared_replica": "Each of {count:,} hosted replicas",
        "dedicated": "Each of {count} dedicated databases",
        "dedicated_replica": "Each of {count} dedicated replicas",
        "postgres": "A database in PostgreSQL",
    }
    columns = {
        "mb": ("Private memory", " MB"),
        "millicores": ("Idle CPU, millicores", ""),
        "create_ms": ("Create and write", " ms"),
        "wake_ms": ("First query after hibernation", " ms"),
    }

    def row(label: str, stage: dict[str, float]) -> list[str]:
        cells = (_number(stage[key]) + unit if key in stage else "" for key, (_, unit) in columns.items())
        return [label.format(**stage), *cells]

    return table(
        (_rounds(run), *(title for title, _ in columns.values())),
        (row(label, run["stages"][name]) for name, label in labels.items()),
    )


def _pythons(results: Results) -> str:
    by_version = results["pythons"]["ms"]
    baseline = next(iter(by_version.values()))

    def relative_time(times: dict[str, list[float]]) -> float:
        return geometric_mean(
            median(ms / theirs for ms, theirs in zip(times[name], turns, strict=True))
            for name, turns in baseline.items()
        )

    return table(
        ("Python", *by_version),
        [("Relative time", *(f"{relative_time(times):.2f}" for times in by_version.values()))],
    )


def _regions(results: Results, names: Iterable[str]) -> str:
    run = results["regions"]

    def cell(ms: float) -> str:
        return f"{ms:,.0f} ms" if ms >= 10 or ms == 0 else f"{ms:.1f} ms"

    return table(
        (_rounds(run), "raylite in the cluster", "raylite by URL", "Physical minimum"),
        (
            (
                _REGIONAL_OPERATIONS[name],
                *(cell(run["figures"][name][column]["median_ms"]) for column in ("direct", "url")),
                cell(run["figures"][name]["minimum_ms"]),
            )
            for name in names
        ),
    )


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
        (f"Memory with {first_step:,} databases", f"{run['total_mb'][1]:,} MB"),
        (f"Memory with {total}, after the skewed load", f"{run['total_mb'][-1]:,} MB"),
        ("Creating databases and writing to them", f"{run['created_per_second']:.0f}/s"),
        (f"Queries of the skewed load over {total}", f"{run['skewed_per_second']:.0f}/s"),
        ("Errors while creating and querying them", str(run["errors"])),
    )


def _measurements(*rows: Sequence[str]) -> str:
    return table(("Measurement", "Result"), rows)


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


def _breadth(results: Results) -> str:
    routes = "In the cluster", "By URL", "`read` token"

    def cell(row: dict[str, float], route: str) -> str:
        return "/".join(f"{ms / row['Peer']:.1f}" for name, ms in row.items() if name.startswith(route))

    run = results["breadth"]
    return table(
        (_rounds(run), "Peer, ms", *routes),
        (
            (label, _number(row["Peer"]), *(cell(row, one) for one in routes))
            for label, row in run["milliseconds"].items()
        ),
    )


def _peak(results: Results) -> str:
    groups: dict[tuple[str, str], list[list[dict[str, Any]]]] = {}
    for series in results["peak"]["series"]:
        groups.setdefault((series["work"], series["transport"]), []).append(series["levels"])
    return table(
        (
            "Work",
            "Transport",
            "Highest rate",
            "Lowest share after a peak",
            "Timeouts",
            "Server's peak memory",
        ),
        [
            (
                work.capitalize(),
                {"http": "HTTP", "websocket": "WebSocket"}[transport],
                f"{max(one['per_second'] for levels in group for one in levels):,.0f}/s",
                f"{min(map(_lowest_share, group)):.2f}",
                f"{sum(one['failures']['timeout'] for levels in group for one in levels):,}",
                f"{max(one['peak_mb'] for levels in group for one in levels):,} MB",
            )
            for (work, transport), group in groups.items()
        ],
    )


def _lowest_share(levels: list[dict[str, Any]]) -> float:
    rates: list[float] = [one["per_second"] for one in levels]
    return min(rate / peak for rate, peak in zip(rates, accumulate(rates, max), strict=True))


def _abuse(results: Results) -> str:
    quiet, *abusive = results["abuse"]["kinds"]
    worst = {key: max(one[key] for one in abusive) for key in ("errors", "median_ms", "p99_ms", "peak_mb")}
    rows = {quiet["what"]: quiet, f"{len(abusive)} kinds of requests: the worst figure of any": worst}
    return table(
        ("The abuser sends", "Other tenant's errors", "Median", "99th percentile", "Gateway's peak memory"),
        (
            (
                label,
                str(one["errors"]),
                *(_cell(key, one[key]) for key in ("median_ms", "p99_ms")),
                f"{one['peak_mb']:,} MB",
            )
            for label, one in rows.items()
        ),
    )


def _runs(results: Results) -> str:
    rows_by_machine: dict[str, list[tuple[str, ...]]] = {}
    for run in results.values():
        arguments = run["command"].removeprefix("just bench ").replace(" --json benchmarks/results.json", "")
        row = (f"`{arguments}`", run["date"], run.get("commit", ""), str(run["load"]))
        rows_by_machine.setdefault(run["machine"], []).append(row)
    return "\n\n".join(
        f"Machine: {machine}.\n\n{table(('`just bench`', 'Date', 'Commit', 'Load average at start'), rows)}"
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
    "conditions": _conditions,
    "regions": lambda results: _regions(results, _REGIONAL_OPERATIONS),
    "headline": _headline,
    "transactions": _transactions,
    "failures": _failures,
    "cost": _cost,
    "regions-in-brief": lambda results: _regions(results, _REGIONAL_HEADLINES),
    "headline-in-brief": lambda results: _headline(results, in_brief=True),
    "failures-in-brief": _failures_in_brief,
    "regional-requests": _regional_requests,
    "pythons": _pythons,
    "capacity": _capacity,
    "wagtail": _wagtail,
    "peak": _peak,
    "abuse": _abuse,
    "history": _history,
    "breadth": _breadth,
    "tenants": _tenants,
    "vectors": _vectors,
    "runs": _runs,
}
