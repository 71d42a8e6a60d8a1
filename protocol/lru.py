"""A bounded cache that is keyed by SQL text."""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress
from typing import TypeVar

from raylite.protocol import limits

_CachedValueT = TypeVar("_CachedValueT")


class BoundedStringKeyCache(OrderedDict[str, _CachedValueT]):
    """A cache keyed by SQL text, which keeps the `capacity` most recently stored entries.

    A lookup does not change their order.

    Threads can share a cache without a lock, because each step is atomic. A race can only cause a miss.
    """

    def __init__(self, capacity: int) -> None:
        super().__init__()
        self._max_entries = capacity

    def put(self, sql: str, value: _CachedValueT) -> None:
        """Store a value, and evict the oldest entry if the cache is full. Nothing is stored for very long SQL."""
        if len(sql) > limits.MAX_CACHED_SQL_CHARACTERS:
            return
        self.pop(sql, None)  # move_to_end() would raise if another thread had evicted the entry.
        self[sql] = value
        if len(self) > self._max_entries:
            with suppress(KeyError):  # Other threads emptied the cache.
                self.popitem(last=False)
