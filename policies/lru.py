"""A bounded cache that is keyed by SQL text."""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress
from typing import Generic, TypeVar

from raylite.policies import limits

V = TypeVar("V")


class SqlCache(Generic[V]):
    """Holds the `capacity` most recently stored entries. A lookup does not change their order.

    Threads can share a cache without a lock, because each step is atomic. A race can only cause a miss.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._entries: OrderedDict[str, V] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, sql: str) -> bool:
        return sql in self._entries

    def get(self, sql: str) -> V | None:
        """Return the value that is stored for the text, or None."""
        return self._entries.get(sql)

    def put(self, sql: str, value: V) -> None:
        """Store a value, and evict the oldest entry if the cache is full. A long text is not stored."""
        if len(sql) > limits.REMEMBERED_TEXT_CHARACTERS:
            return
        self._entries.pop(sql, None)  # move_to_end() would raise if another thread had evicted the entry.
        self._entries[sql] = value
        if len(self._entries) > self._capacity:
            with suppress(KeyError):  # Other threads emptied the cache.
                self._entries.popitem(last=False)
