"""Run one benchmark. `just bench NAME --help` shows its options."""

from __future__ import annotations

import argparse
import os
import sys

BENCHMARKS = {
    "regions": "queries from 200 ms away, beside their physical minimum",
    "headline": "one database and many tenants, beside PostgreSQL, etcd, dqlite and D1 in workerd",
    "breadth": "everyday jobs through each interface, beside PostgreSQL",
    "transactions": "each way to run a transfer, beside PostgreSQL, dqlite and D1 in workerd",
    "failures": "how long writes pause when five nodes lose a process, a machine or a region",
    "cost": "the memory and CPU time of an idle node, database and replica; creating and waking",
    "compare": "latency and CPU time, beside another installation of raylite",
    "pythons": "the same raylite on several Pythons",
    "wagtail": "Wagtail's pages and publishing by URL, beside a SQLite file",
    "watch": "the delay from a write to a live query and a change feed, beside PostgreSQL's NOTIFY",
    "vectors": "vector search, beside NumPy and pgvector",
    "tenants": "faults of a host with many databases, and more databases than stay awake",
    "tokens": "requests and revocations with 10 and with 50,000 tokens",
    "abuse": "one tenant's latency while another abuses the gateway",
    "peak": "the rate of completed work at one gateway, from 32 to 4,096 concurrent callers",
    "recovery": "the first answer after `raylite recover`, for 50 and 5,000 databases in an S3 mock",
    "history": "opening and backing up a database after a month of writes, on SeaweedFS",
    "outage": "how uploads catch up after 300 tenants wrote 1 GB while SeaweedFS was down",
    "fork": "a fork of a large database, beside a file copy",
    "size": "a fill, failover, new replica, restore, verify and fork of one large database",
}


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="just bench",
        description=__doc__,
        epilog="\n".join(f"  {name:14}{what}" for name, what in BENCHMARKS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("name", metavar="NAME", choices=BENCHMARKS, help="one of the benchmarks below")
    module = parser.parse_args(sys.argv[1:2] or ["--help"]).name.replace("-", "_")
    # Ray pickles the classes of a main module by value, so its workers need not import the benchmark.
    os.execv(sys.executable, [sys.executable, "-m", f"benchmarks.{module}", *sys.argv[2:]])


if __name__ == "__main__":
    main()
