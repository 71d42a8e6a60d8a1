"""Run one benchmark. `just bench NAME --help` shows its options."""

from __future__ import annotations

import argparse
import os
import sys

BENCHMARKS = {
    "regions": "the README's first table: queries from 200 ms away, beside their physical minimum",
    "headline": "the README's second table: one database, many tenants and a lost machine, beside PostgreSQL",
    "fleet": "requests by URL to 300 tenants, beside a Python floor and PostgreSQL",
    "queries": "latency and throughput, beside PostgreSQL, Redis and etcd where they are installed",
    "compare": "latency and CPU time, beside another installation of raylite",
    "pythons": "the same raylite on several Pythons",
    "http": "the HTTP clients, beside the direct client and D1 in workerd, which `just compat` installs",
    "wagtail": "Wagtail's pages and publishing by URL, beside a SQLite file",
    "by-url": "queries by URL and in the cluster, beside another installation",
    "url-client": "a lone query by URL, beside the client of another installation",
    "calls": "transfers by `db.call`, beside interactive transactions and PostgreSQL",
    "watch": "the delay from a write to a live query and a change feed, beside PostgreSQL's NOTIFY",
    "vectors": "vector search, beside NumPy and pgvector",
    "loading": "loads and streamed reads, beside run_many and PostgreSQL's COPY",
    "read-sql": "reading a large table into Ray Data, beside sqlite3",
    "tenants": "1,000 databases in hosts, beside PostgreSQL",
    "tokens": "requests and revocations with 10 and with 50,000 tokens",
    "abuse": "one tenant's latency while another abuses the gateway",
    "idle": "an idle system, beside a bare Ray node, and 1,000 idle databases in hosts",
    "awake": "the processes, memory and CPU time of an idle, awake database",
    "hibernation": "what hibernating databases cost, and how fast they wake",
    "failover": "how long writes pause when the primary is killed",
    "recovery": "the first answer after `raylite recover`, for 50 and 5,000 databases in an S3 mock",
    "history": "opening and backing up a database after a month of writes, on SeaweedFS",
    "outage": "how uploads catch up after 300 tenants wrote 1 GB while SeaweedFS was down",
    "soak": "memory, descriptors, threads and disk use during 30 minutes with 300 changing tenants",
    "fork": "a fork of a large database, beside a file copy",
    "size": "a fill, failover, new replica, restore, verify and fork of one large database",
}


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="just bench",
        description=__doc__,
        epilog="\n".join(f"  {name:13}{what}" for name, what in BENCHMARKS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("name", metavar="NAME", choices=BENCHMARKS, help="one of the benchmarks below")
    module = parser.parse_args(sys.argv[1:2] or ["--help"]).name.replace("-", "_")
    # Ray pickles the classes of a main module by value, so its workers need not import the benchmark.
    os.execv(sys.executable, [sys.executable, "-m", f"benchmarks.{module}", *sys.argv[2:]])


if __name__ == "__main__":
    main()
