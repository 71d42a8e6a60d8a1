"""Computes the load of each database from two samples of a system's status."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import TYPE_CHECKING

import msgspec

from raylite.protocol.status import ActorStatus, with_zero_lag_if_caught_up
from raylite.protocol.system import REGISTRY_ACTOR_NAME, database_of_actor

if TYPE_CHECKING:  # the module imports Ray, and `raylite top --help` must not
    from raylite.client.monitoring.system import SystemStatus


class ActorQueryRates(msgspec.Struct, frozen=True):
    """The queries, rows and failures per second of one primary, replica or host actor.

    A host actor runs the primaries and replicas of many databases, and its rates include theirs.

    Attributes:
        database: The database's name, or the actor's name if these are the rates of a host actor.
        seconds: The summed latency of all queries, from arrival to response, per second of elapsed time.
        host_actor_name: The host actor that runs this primary or replica, or "".
    """

    database: str
    region: str
    role: str
    queries_per_second: float
    seconds: float
    rows_read_per_second: float
    rows_written_per_second: float
    failures_per_second: float
    lag_ms: float
    host_actor_name: str = ""


class DatabaseQueryLoad(msgspec.Struct):
    """The queries, rows and failures per second of one database, summed over its primary and replicas.

    Attributes:
        replica_query_fraction: The fraction of the queries that replicas served.
        seconds: The mean latency of a query.
        lag_ms: The replication lag of the slowest replica.
        host_actor_name: The host actor that runs the primary, or "" if the primary is a dedicated actor.
    """

    database: str
    region: str = ""
    queries_per_second: float = 0.0
    replica_query_fraction: float = 0.0
    seconds: float = 0.0
    rows_read_per_second: float = 0.0
    rows_written_per_second: float = 0.0
    failures_per_second: float = 0.0
    lag_ms: float = 0.0
    host_actor_name: str = ""


def actor_query_rates(
    before: Iterable[ActorStatus], now: Iterable[ActorStatus], elapsed: float, host: str = ""
) -> list[ActorQueryRates]:
    """Return the query rates of each primary, replica and host actor, from two samples of their counters.

    A process that is missing from `before` gets rates of zero.
    """
    earlier = {(one.actor, one.pid): one.work for one in before}
    found: list[ActorQueryRates] = []
    for one in now:
        if one.role in ("primary", "replica", "host") and one.actor != REGISTRY_ACTOR_NAME:
            old = earlier.get((one.actor, one.pid), one.work)
            new = one.work
            if new.queries < old.queries or new.refused < old.refused:
                # A hosted primary or replica restarted in the same process.
                old = new
            did = (
                new.queries - old.queries, new.seconds - old.seconds, new.rows_read - old.rows_read,
                new.rows_written - old.rows_written, new.errors - old.errors + new.refused - old.refused,
            )  # fmt: skip
            queries, seconds, read, written, failed = (max(0, count) / elapsed for count in did)
            name = one.actor if one.role == "host" else database_of_actor(one.actor)
            lag_ms = one.lag_ms or 0.0
            found.append(
                ActorQueryRates(
                    name, one.region, one.role, queries, seconds, read, written, failed, lag_ms, host
                )
            )
    return found


def query_rates_of_all_actors(
    before: SystemStatus, now: SystemStatus, elapsed: float
) -> list[ActorQueryRates]:
    """Return each actor's query rates between two system statuses that were taken `elapsed` seconds apart.

    A host actor, which runs many primaries and replicas, gets one entry with its totals. Of those
    primaries and replicas, only the ones that `now` lists get entries of their own.
    """
    everything = chain(now.actors, *now.guests.values())  # a replica's primary may run in another host
    current = {(one.actor, one.pid): one for one in with_zero_lag_if_caught_up(everything)}
    found = actor_query_rates(before.actors, (current[one.actor, one.pid] for one in now.actors), elapsed)
    for host, guests in now.guests.items():
        found += actor_query_rates(
            before.guests.get(host, ()), (current[one.actor, one.pid] for one in guests), elapsed, host
        )
    return found


def total_queries_per_second(found: Iterable[ActorQueryRates]) -> float:
    """Return the queries per second of the whole system.

    A primary or replica that runs in a host actor is skipped, because that actor's rate includes it.
    """
    return sum(one.queries_per_second for one in found if not one.host_actor_name)


def query_load_per_database(found: Iterable[ActorQueryRates]) -> list[DatabaseQueryLoad]:
    """Return the load of each database, summed over its primary and replicas, busiest database first."""
    by_database: dict[str, DatabaseQueryLoad] = {}
    for one in found:
        load = by_database.setdefault(one.database, DatabaseQueryLoad(one.database))
        load.queries_per_second += one.queries_per_second
        load.seconds += one.seconds
        load.rows_read_per_second += one.rows_read_per_second
        load.rows_written_per_second += one.rows_written_per_second
        load.failures_per_second += one.failures_per_second
        load.lag_ms = max(load.lag_ms, one.lag_ms)
        if one.role == "replica":
            load.replica_query_fraction += one.queries_per_second
        else:
            load.region = one.region
            load.host_actor_name = one.host_actor_name
    for load in by_database.values():
        if load.queries_per_second:
            load.replica_query_fraction = load.replica_query_fraction / load.queries_per_second
            load.seconds = load.seconds / load.queries_per_second
    return sorted(by_database.values(), key=lambda one: (-one.queries_per_second, one.database))
