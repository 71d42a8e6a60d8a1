"""Every unambiguous spelling of a time is understood, and the others are refused."""

import time
from datetime import UTC, datetime

import pytest
from tests.support.router_world import mark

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


@pytest.fixture
def set_zone(monkeypatch):
    def set_zone(zone):
        monkeypatch.setenv("TZ", zone)
        time.tzset()

    yield set_zone
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    "zone", ["PST8", "WST+0:00:02", "GMT0BST,M3.5.0/1,M10.5.0", "AZOT1AZOST,M3.5.0/0,M10.5.0/1"]
)
@pytest.mark.parametrize("now", [NOON, NOON + 180 * 86_400], ids=["winter", "summer"])
def test_naive_datetime_is_refused_outside_utc(set_zone, monkeypatch, zone, now):
    set_zone(zone)
    monkeypatch.setattr(moments, "wall_us", lambda: now * 1_000_000)
    naive = datetime(2026, 1, 31, 12)
    for parse in (moments.parse_past_time_us, lambda one: moments.parse_period_us(None, one)):
        with pytest.raises(ParameterError, match=r"has no time zone.*astimezone"):
            parse(naive)
    for given in (naive.replace(tzinfo=UTC), str(naive)):
        assert moments.parse_time_us(given) == NOON * 1_000_000


@pytest.mark.parametrize("zone", ["UTC0", "GMT0"])
def test_naive_datetime_is_accepted_in_utc(set_zone, zone):
    set_zone(zone)
    assert moments.parse_time_us(datetime(2026, 1, 31, 12)) == NOON * 1_000_000
