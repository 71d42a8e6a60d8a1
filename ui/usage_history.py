"""Sums a database's hourly usage by region, for the bars of a chart."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from raylite.protocol.features.usage import UsageCounts, UsageHour

MEASURES: Final[dict[str, Callable[[UsageCounts], float]]] = {
    "Queries": lambda counts: counts.read_queries + counts.write_queries,
    "Read queries": lambda counts: counts.read_queries,
    "Write queries": lambda counts: counts.write_queries,
    "Rows read": lambda counts: counts.rows_read,
    "Rows written": lambda counts: counts.rows_written,
    "Response bytes": lambda counts: counts.response_bytes,
    "Query time (ms)": lambda counts: round(1000 * counts.query_seconds),
}


@dataclass(frozen=True)
class Period:
    """A number of whole UTC hours or days, of which the last is the current one."""

    steps: int
    step: timedelta
    step_name: str
    label_format: str

    def start(self, now: datetime) -> datetime:
        """Return the time at which the first step begins."""
        return now - (now - datetime.fromtimestamp(0, UTC)) % self.step - (self.steps - 1) * self.step

    def labels(self, start: datetime) -> list[str]:
        """Return the label of each step."""
        return [format(start + index * self.step, self.label_format) for index in range(self.steps)]

    def sum_by_region(
        self, start: datetime, hours: Iterable[UsageHour], measure: str
    ) -> dict[str, list[float]]:
        """Return each region's value in each step. `measure` is a key of `MEASURES`."""
        series: dict[str, list[float]] = {}
        for one in hours:
            if 0 <= (index := (one.hour - start) // self.step) < self.steps:
                series.setdefault(one.region, [0] * self.steps)[index] += MEASURES[measure](one.counts)
        return dict(sorted(series.items()))


PERIODS: Final = {
    "24 hours": Period(24, timedelta(hours=1), "hour", "%H:%M"),
    "7 days": Period(7, timedelta(days=1), "day", "%b %d"),
    "31 days": Period(31, timedelta(days=1), "day", "%b %d"),
}
