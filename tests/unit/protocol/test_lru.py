"""The bounded cache that is keyed by SQL."""

from raylite.protocol import limits
from raylite.protocol.lru import BoundedStringKeyCache


def test_oldest_entry_is_evicted():
    cache = BoundedStringKeyCache(2)
    for number, sql in enumerate(["a", "b", "a", "c"]):
        cache.put(sql, number)
    assert [cache.get(sql) for sql in "abc"] == [2, None, 3]


def test_long_sql_is_not_kept():
    cache, sql = BoundedStringKeyCache(2), "x" * (limits.MAX_CACHED_SQL_CHARACTERS + 1)
    cache.put(sql, 1)
    assert cache.get(sql) is None
