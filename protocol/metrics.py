"""The metrics that actors report to Ray. Ray's Prometheus endpoints export each with the prefix `ray_`."""

from __future__ import annotations

from typing import Final, NamedTuple


class MetricInfo(NamedTuple):
    """Which actors report a metric, and what it measures."""

    reporting_roles: str
    description: str


HOST_ACTOR_DATABASE_LABEL_VALUE: Final = "_hosted"
"""The `database` label of a host's metrics. No user's database can have this name."""

_QUERY_SERVING_ROLES: Final = "primary, replica, host"
_WRITE_SERVING_ACTOR_ROLES: Final = "primary, host"
_QUERY_LATENCY_DESCRIPTION: Final = (
    "latency of successful queries, from arrival to response, including the quorum wait"
)

METRIC_INFO_BY_NAME: Final = {
    "raylite_queries_total": MetricInfo(
        _QUERY_SERVING_ROLES, "Queries that succeeded, plus those in `raylite_errors_total`."
    ),
    "raylite_errors_total": MetricInfo(
        _QUERY_SERVING_ROLES, "Queries that failed because of the request, such as a SQL error."
    ),
    "raylite_refused_total": MetricInfo(
        _QUERY_SERVING_ROLES,
        "Query attempts that failed for any other reason, such as overload or a lost quorum.",
    ),
    "raylite_rows_read_total": MetricInfo(
        _QUERY_SERVING_ROLES, "Estimated rows read. The count can differ from D1's."
    ),
    "raylite_rows_written_total": MetricInfo(
        _QUERY_SERVING_ROLES, "Estimated rows written. The count can differ from D1's."
    ),
    "raylite_query_seconds_bucket": MetricInfo(
        _QUERY_SERVING_ROLES, f"Histogram of the {_QUERY_LATENCY_DESCRIPTION}."
    ),
    "raylite_query_seconds_sum": MetricInfo(_QUERY_SERVING_ROLES, f"Total {_QUERY_LATENCY_DESCRIPTION}."),
    "raylite_query_seconds_count": MetricInfo(_QUERY_SERVING_ROLES, "Successful queries."),
    "raylite_queries_under_way": MetricInfo(_QUERY_SERVING_ROLES, "Queries in flight."),
    "raylite_wal_bytes": MetricInfo(_QUERY_SERVING_ROLES, "Size of the SQLite write-ahead log."),
    "raylite_writes_total": MetricInfo(_WRITE_SERVING_ACTOR_ROLES, "Committed writes."),
    "raylite_quorum_seconds_total": MetricInfo(
        _WRITE_SERVING_ACTOR_ROLES, "Total time that writes waited for a quorum after SQLite ran them."
    ),
    "raylite_database_bytes": MetricInfo(_WRITE_SERVING_ACTOR_ROLES, "Size of the database."),
    "raylite_epoch": MetricInfo("primary", "The current epoch. It increases with each failover."),
    "raylite_followers_missing": MetricInfo(
        _WRITE_SERVING_ACTOR_ROLES, "Additional followers needed for a quorum. 0 while the database has one."
    ),
    "raylite_cold_verified_age_seconds": MetricInfo(
        _WRITE_SERVING_ACTOR_ROLES,
        "Time since a test restore from cold storage was compared with the database.",
    ),
    "raylite_cold_requests_total": MetricInfo(
        "all",
        "Requests of the actor's process to cold storage, by `method`: `PUT`, `LIST`, `GET` or `DELETE`. "
        "The store client's own retries are not counted.",
    ),
    "raylite_backup_age_seconds": MetricInfo(
        "registry", "Age of the last verified backup. Absent until each jurisdiction has one too."
    ),
    "raylite_confirm_lag_seconds": MetricInfo(
        "replica, host",
        "Replication lag: the age of the latest write when the replica made it visible. 0 after 5 s without a write.",
    ),
    "raylite_host_guests": MetricInfo("host", "Primaries and replicas that the host runs."),
    "raylite_host_capacity": MetricInfo("host", "Maximum number of primaries and replicas in the host."),
    "raylite_follower_databases": MetricInfo("follower", "Databases whose logs the follower stores."),
    "raylite_syncs_total": MetricInfo("follower", "Journal fsyncs."),
    "raylite_sync_seconds_total": MetricInfo("follower", "Total time spent in journal fsyncs."),
    "raylite_problems": MetricInfo("all", "Problems that `raylite status` reports for the actor."),
}
