"""Every unambiguous spelling of a time is understood, and the others are refused."""

import pytest
from tests.unit.router_world import mark

from raylite.client import moments
from raylite.protocol.errors import ParameterError

NOON = 1_769_860_800
"""2026-01-31 12:00:00 UTC."""


@pytest.mark.parametrize(
    "given",
    [
        "2026-01-31 12:00:00 UTC",
        "2026-01-31t12:00:00z",
        "2026-01-31 12:00 GMT",
        "\t2026-01-31T13:00:00+01:00\n",
        "2026-01-31 13:00:00 +0100",
        "Sat Jan 31 12:00:00 UTC 2026",
        "Sat Jan 31 12:00:00 PM UTC 2026",
        "Sat 31 Jan 12:00:00 GMT 2026",
        "Sat, 31 Jan 2026 13:00:00 +0100",
        f" {NOON}\n",
        f"{NOON}000",
        NOON * 1000,
        "90 seconds ago",
        "1.5 minutes ago",
    ],
)
def test_time_is_understood(given, monkeypatch):
    monkeypatch.setattr(moments, "wall_us", lambda: (NOON + 90) * 1_000_000)
    assert moments.parse_past_time_us(given) == NOON * 1_000_000


@pytest.mark.parametrize(
    "given",
    [
        "Sat Jan 31 12:00:00 CST 2026",
        "2026-01-31 12:00:00 CST",
        "2026-01-31 12:00:00 NZ",
        "2026-01-31 12:00:00 UTC+1",
        "01/02/2026",
        "1 month ago",
        "yesterday",
        "",
        None,
    ],
)
def test_ambiguous_time_is_refused(given):
    with pytest.raises(ParameterError, match="neither a bookmark nor a valid time"):
        moments.parse_time_us(given)


def test_white_space_around_a_bookmark_is_ignored():
    assert moments.parse_bookmark_or_none(f" {mark(3)}\n") == mark(3)
