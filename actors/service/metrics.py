"""The metrics that an actor exports (docs/reference/metrics.md)."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final

from raylite.actors.service.responses import QueryResponder
from raylite.protocol.metrics import HOST_ACTOR_DATABASE_LABEL_VALUE
from raylite.protocol.status import ActorStatus
from raylite.protocol.system import database_of_actor
from raylite.runtime.platform.cold_requests import REQUEST_COUNTS
from raylite.runtime.platform.machine import boottime

MetricSample = tuple[str, float, dict[str, str]]
"""One sample of a metric: its name, value and tags. A metric always has the same tag names."""
_RATE_SAMPLES: Final = 10


class QueryRate:
    """Measures an actor's queries per second over its last reports."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque(maxlen=_RATE_SAMPLES)

    def sample(self, queries: int) -> float | None:
        """Record the total number of queries. Return the rate, or None until there are enough samples."""
        self._samples.append((now := boottime(), queries))
        since, before = self._samples[0]
        return (
            (queries - before) / (now - since)
            if len(self._samples) == _RATE_SAMPLES and now > since
            else None
        )


def collect_actor_metrics(status: ActorStatus, responder: QueryResponder) -> Iterator[MetricSample]:
    """Yield all metrics of an actor. Their number does not grow with the databases that a host actor runs."""
    tags = {"actor": status.actor, "region": status.region, "role": status.role}
    yield "raylite_problems", len(status.problems), tags
    for method, count in REQUEST_COUNTS.items():
        yield "raylite_cold_requests_total", count, {**tags, "method": method}
    if status.backup_seconds is not None:
        yield "raylite_backup_age_seconds", status.backup_seconds, tags
    if status.lag_ms is not None:
        yield "raylite_confirm_lag_seconds", status.lag_ms / 1000, tags
    if status.role == "follower":
        yield "raylite_follower_databases", status.databases, tags
        yield "raylite_syncs_total", status.syncs, tags
        yield "raylite_sync_seconds_total", status.sync_seconds, tags
    is_host = status.role == "host"
    if is_host:
        yield "raylite_host_guests", status.databases, tags
        yield "raylite_host_capacity", status.capacity, tags
    elif status.role not in ("primary", "replica"):
        return
    tags = {
        **tags,
        "database": HOST_ACTOR_DATABASE_LABEL_VALUE if is_host else database_of_actor(status.actor),
    }
    yield "raylite_wal_bytes", status.wal_bytes, tags
    yield "raylite_queries_under_way", status.under_way, tags
    if status.needed and not is_host:
        yield "raylite_epoch", status.epoch, tags
    if status.needed or is_host:  # Ray keeps exporting the last value of a gauge that is no longer set
        yield "raylite_database_bytes", status.database_bytes, tags
        yield "raylite_followers_missing", max(0, status.needed - status.answering), tags
    if status.verified_seconds is not None:
        yield "raylite_cold_verified_age_seconds", status.verified_seconds, tags
    for name, value, bound in responder.metrics():
        yield name, value, {**tags, "le": bound} if name.endswith("_bucket") else tags
