"""The demo's data: the 5,000 most populous cities of GeoNames and all countries (CC BY 4.0, data/LICENSE.md)."""

from __future__ import annotations

import csv
from collections.abc import Iterator
from importlib.resources import files
from io import StringIO

DEMO_SCHEMA_SQL = """\
CREATE TABLE countries (
    code TEXT PRIMARY KEY,
    name TEXT NOT NULL,
    capital TEXT,
    continent TEXT NOT NULL,
    population INTEGER NOT NULL,
    area_km2 INTEGER NOT NULL
);
CREATE TABLE cities (
    geonameid INTEGER PRIMARY KEY,
    name TEXT NOT NULL,
    country TEXT NOT NULL REFERENCES countries (code),
    latitude REAL NOT NULL,
    longitude REAL NOT NULL,
    population INTEGER NOT NULL,
    timezone TEXT NOT NULL
);
CREATE INDEX cities_by_country ON cities (country, population);
"""
"""The SQL script that creates the demo's tables, `countries` and `cities`. It fails if they exist."""

INSERT_COUNTRY_SQL = "INSERT INTO countries VALUES (?, ?, ?, ?, ?, ?)"
INSERT_CITY_SQL = "INSERT INTO cities VALUES (?, ?, ?, ?, ?, ?, ?)"

CountryRow = tuple[str, str, str | None, str, int, int]
"""Parameters of `INSERT_COUNTRY_SQL`: code, name, capital, continent, population, area in square kilometres."""
CityRow = tuple[int, str, str, float, float, int, str]
"""Parameters of `INSERT_CITY_SQL`: geonameid, name, country, latitude, longitude, population, timezone."""


def countries() -> list[CountryRow]:
    """Return all 252 countries, ordered by code. Insert them before the cities, which refer to them."""
    return [
        (code, name, capital or None, continent, int(population), int(area_km2))
        for code, name, capital, continent, population, area_km2 in _read_csv_rows("countries.csv")
    ]


def cities() -> list[CityRow]:
    """Return 5,000 cities, most populous first."""
    return [
        (int(number), name, country, float(latitude), float(longitude), int(population), timezone)
        for number, name, country, latitude, longitude, population, timezone in _read_csv_rows("cities.csv")
    ]


def _read_csv_rows(name: str) -> Iterator[list[str]]:
    """Return the rows of a bundled CSV file, without its header."""
    text = files("raylite.files").joinpath("data", name).read_text(encoding="utf-8")
    rows = csv.reader(StringIO(text))
    next(rows)
    return rows
