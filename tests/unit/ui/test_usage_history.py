"""The bars of the web UI's usage chart."""

from datetime import UTC, datetime

import pytest

from raylite.protocol.features.usage import UsageCounts, UsageHour
from raylite.ui.usage_history import PERIODS

NOW = datetime(2026, 3, 10, 9, 30, tzinfo=UTC)
HOURS = [
    UsageHour(datetime(2026, 3, day, hour, tzinfo=UTC), region, role, UsageCounts(reads, writes), 0)
    for day, hour, region, role, reads, writes in [
        (3, 23, "apac", "replica", 1000, 0),
        (9, 9, "weur", "replica", 100, 0),
        (9, 10, "weur", "replica", 10, 0),
        (10, 9, "enam", "primary", 1, 2),
        (10, 9, "enam", "replica", 4, 0),
    ]
]


@pytest.mark.parametrize(
    ("name", "first", "bars"),
    [
        ("24 hours", "10:00", [("enam", "09:00", 7), ("weur", "10:00", 10)]),
        ("7 days", "Mar 04", [("enam", "Mar 10", 7), ("weur", "Mar 09", 110)]),
        ("31 days", "Feb 08", [("apac", "Mar 03", 1000), ("enam", "Mar 10", 7), ("weur", "Mar 09", 110)]),
    ],
)
def test_hours_are_summed_by_region_within_the_period(name, first, bars):
    period = PERIODS[name]
    start = period.start(NOW)
    labels, series = period.labels(start), period.sum_by_region(start, HOURS, "Queries")
    found = [(region, *bar) for region, values in series.items() for bar in zip(labels, values, strict=True)]
    assert (labels[0], [bar for bar in found if bar[2]]) == (first, bars)
