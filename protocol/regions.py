"""The coordinates of regions, and the distances and typical round-trip times between them.

The built-in regions are the location hints of Cloudflare D1, each represented by one city. A system can add regions
with their own coordinates. Any other node label also works as a region, but has no distance to other regions, so it is
ranked only by measured round trips.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import TypeGuard

import msgspec

from raylite.protocol.errors import InvalidName
from raylite.protocol.names import checked_region_name

Coordinates = tuple[float, float]
"""Latitude and longitude in degrees, north and east positive."""
RegionSpec = str | Iterable[str] | Mapping[str, Coordinates]
"""Regions as a user specifies them: a comma-separated string, an iterable of names, or names with coordinates."""

BUILT_IN_REGIONS: Mapping[str, Coordinates] = {
    "wnam": (37.34, -121.89),  # San Jose
    "enam": (39.04, -77.49),  # Ashburn
    "sam": (-23.55, -46.63),  # São Paulo
    "weur": (50.11, 8.68),  # Frankfurt
    "eeur": (52.23, 21.01),  # Warsaw
    "apac": (1.35, 103.82),  # Singapore
    "oc": (-33.87, 151.21),  # Sydney
    "afr": (-26.20, 28.05),  # Johannesburg
    "me": (25.20, 55.27),  # Dubai
}
DEFAULT_SIMULATED_REGIONS = ("enam", "weur", "apac")
"""The regions that raylite simulates on a single node if the user names no regions."""

# Round trips in ms between the cities above, rounded to ten. They reflect real cables rather than the speed of light.
# They make `--wan` realistic, and no safety property depends on them.
_ROUND_TRIP_TABLE_REGIONS: tuple[str, ...] = (
    "wnam",
    "enam",
    "sam",
    "weur",
    "eeur",
    "apac",
    "oc",
    "afr",
    "me",
)
_ROUND_TRIP_TABLE_MS: tuple[tuple[int, ...], ...] = (
    (),
    (60,),
    (170, 110),
    (140, 80, 200),
    (160, 100, 220, 20),
    (170, 200, 320, 160, 180),
    (140, 200, 310, 250, 270, 90),
    (280, 220, 330, 160, 180, 240, 280),
    (220, 170, 290, 110, 120, 90, 180, 150),
)
_ROUND_TRIP_MS_BY_REGION_PAIR: Mapping[frozenset[str], float] = {
    frozenset((a, b)): float(ms)
    for a, row in zip(_ROUND_TRIP_TABLE_REGIONS, _ROUND_TRIP_TABLE_MS, strict=True)
    for b, ms in zip(_ROUND_TRIP_TABLE_REGIONS, row, strict=False)
}

EARTH_RADIUS_KM = 6371.0
BASE_ROUND_TRIP_MS = 2.0
ROUND_TRIP_MS_PER_KM = 0.0145
"""Round-trip time per kilometre. Light in fibre needs 0.01 ms, and cables are 1.45 times the direct distance."""


def great_circle_km(a: Coordinates, b: Coordinates) -> float:
    """Return the distance between two points along the Earth's surface, by the haversine formula."""
    lat_a, lon_a, lat_b, lon_b = map(math.radians, (*a, *b))
    half = (
        math.sin((lat_b - lat_a) / 2) ** 2
        + math.cos(lat_a) * math.cos(lat_b) * math.sin((lon_b - lon_a) / 2) ** 2
    )
    return 2 * EARTH_RADIUS_KM * math.asin(min(1.0, math.sqrt(half)))


class Regions(msgspec.Struct, frozen=True):
    """The coordinates of one system's regions. `own` holds the custom regions, which may override built-in ones."""

    own: Mapping[str, Coordinates] = {}

    def coordinates(self, region: str) -> Coordinates | None:
        """Return a region's coordinates, or None if it has none."""
        return self.own.get(region) or BUILT_IN_REGIONS.get(region)

    def distance_km(self, a: str, b: str) -> float | None:
        """Return the great-circle distance between regions: 0 if they are equal, or None if one has no coordinates."""
        if a == b:
            return 0.0
        point_a = self.coordinates(a)
        point_b = self.coordinates(b)
        return great_circle_km(point_a, point_b) if point_a and point_b else None

    def round_trip_ms(self, a: str, b: str) -> float | None:
        """Return the typical round-trip time between regions: 0 if they are equal, or None if one has no coordinates.

        A table has the times between built-in regions. For others, the time is `BASE_ROUND_TRIP_MS` plus
        `ROUND_TRIP_MS_PER_KM` for each kilometre.
        """
        typical = _ROUND_TRIP_MS_BY_REGION_PAIR.get(frozenset((a, b)))
        if typical is not None and a not in self.own and b not in self.own:
            return typical
        distance = self.distance_km(a, b)
        return BASE_ROUND_TRIP_MS + ROUND_TRIP_MS_PER_KM * distance if distance else distance

    def nearest(self, region: str, among: Iterable[str]) -> str | None:
        """Return the region in the list `among` that is nearest to `region`, or None if no distance is known."""
        known = [(distance, one) for one in among if (distance := self.distance_km(region, one)) is not None]
        return min(known)[1] if known else None


def parse_regions(regions: RegionSpec) -> tuple[tuple[str, ...], Regions]:
    """Parse a user's regions. Return their names in order and without duplicates, and the given coordinates.

    Raises `InvalidName` for an invalid name, an empty list, or coordinates that are out of range.
    """
    listed = regions.split(",") if isinstance(regions, str) else regions
    names = tuple(dict.fromkeys(checked_region_name(name.strip()) for name in listed))
    if not names:
        raise InvalidName("", "at least one region is needed")
    own = dict(regions) if _has_coordinates(regions) else {}
    for name, (latitude, longitude) in own.items():
        if not (-90 <= latitude <= 90 and -180 <= longitude <= 180):
            raise InvalidName(
                name,
                f"the region's coordinates ({latitude}, {longitude}) must be a latitude from -90 to 90 "
                "and a longitude from -180 to 180",
            )
    return names, Regions(own)


def _has_coordinates(regions: RegionSpec) -> TypeGuard[Mapping[str, Coordinates]]:
    return isinstance(regions, Mapping)
