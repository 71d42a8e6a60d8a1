"""The patterns of tokens: SQLite and Python read them alike, and containment is sound."""

import random
import sqlite3
from contextlib import closing
from itertools import product

import pytest

from raylite.protocol.errors import ParameterError
from raylite.protocol.patterns import (
    checked_token_pattern,
    glob_sql_condition,
    intersect_globs,
    is_token_pattern,
    name_matches_glob,
    pattern_contains,
)

NAMES = ["".join(one) for length in range(1, 5) for one in product("ab-c", repeat=length)]


def random_patterns(parts, count, seed):
    chooser = random.Random(seed)
    found = {"".join(chooser.choices(parts, k=chooser.randint(1, 5))) for _ in range(count)}
    return sorted(filter(is_token_pattern, found))


def matches(pattern):
    return {name for name in NAMES if name_matches_glob(name, pattern)}


def test_contained_pattern_matches_no_other_name():
    patterns = random_patterns(["a", "b", "-", "*", "*", "?", "[ab]", "[^a]", "[a-c]"], 200, seed=1)
    names = {one: matches(one) for one in patterns}
    contained = [pair for pair in product(patterns, repeat=2) if pattern_contains(*pair)]
    assert len(contained) > 3 * len(patterns)
    assert {(one, one) for one in patterns} <= {*contained}
    assert not [(outer, inner) for outer, inner in contained if not names[inner] <= names[outer]]


@pytest.mark.parametrize(
    ("outer", "inner", "is_contained"),
    [
        ("tenant-*", "tenant-eu-*", True),
        ("tenant-*", "tenant-[0-9]?", True),
        ("*-eu", "shop-*-eu", True),
        ("tenant-*", "tenant*", False),
        ("tenant-?", "tenant-*", False),  # as a text, it matches
        ("tenant-[a-z]*", "tenant-?*", False),
        ("t-???", "t-[a]", False),
    ],
)
def test_containment(outer, inner, is_contained):
    assert pattern_contains(outer, inner) == is_contained


def test_catalogue_lists_what_the_gateway_admits():
    patterns = random_patterns([*"abc-*?[]^!", "[a", "c]", "[^", "[a-", "[c-a]"], 1500, seed=2)
    assert sum("[" in one for one in patterns) > 10
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE databases (name)")
        connection.executemany("INSERT INTO databases VALUES (?)", zip(NAMES))

        def listed(pattern):
            condition, values = glob_sql_condition(pattern)
            return {
                name
                for (name,) in connection.execute(f"SELECT name FROM databases WHERE {condition}", values)
            }

        for pattern in patterns:
            assert listed(pattern) == matches(pattern), pattern
        assert listed(intersect_globs("a*", "*b")) == matches("a*b")
        for hostile in ("", "*", "&*", "b*&", "[", "]*", "*&*&*"):
            assert listed(intersect_globs("a*", hostile)) <= matches("a*")


@pytest.mark.parametrize(
    "text",
    ["*", "?*", "shop", "a[", "a[]", "a[!b]", "a[z-a]", "a[b-]", "a*&*", "a/*", "a *", "é*", "a" * 128 + "*"],
)
def test_invalid_pattern_is_refused(text):
    with pytest.raises(ParameterError, match="not a valid pattern"):
        checked_token_pattern(text)
