"""The metrics reference, from the table that also describes the metrics to Ray."""

from __future__ import annotations

from raylite.protocol.metrics import METRIC_INFO_BY_NAME
from tools.reference.markdown import page, table

INTRODUCTION = """\
Ray's Prometheus endpoints export these metrics with the prefix `ray_`, as in `ray_raylite_queries_total`.
Every metric has the labels `actor`, `region` and `role`. The metrics of primaries and replicas also have the label
`database`. In-process reads count as the replica's queries. Imports are not counted.

A database that runs in a host has no metrics of its own. A host reports its databases together, with the label
`database="_hosted"`: the sum of their counters and sizes, and their worst lag, quorum and verification age.

[Monitoring](../operations/monitoring.md) covers scraping and alerts.
A [gateway](../operations/gateways.md) also serves the whole cluster's metrics at `/metrics`, without the prefix."""


def render() -> str:
    """Return docs/reference/metrics.md."""
    rows = [(f"`{name}`", *described) for name, described in METRIC_INFO_BY_NAME.items()]
    return page(
        "Metrics", "protocol/metrics.py", INTRODUCTION, table(("Metric", "Reported by", "Meaning"), rows)
    )
