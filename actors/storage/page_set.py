"""A set of page numbers, which takes one byte for each page of the database."""

from __future__ import annotations

from collections.abc import Iterator


class PageSet:
    """Some of the pages 1 to `page_count`. Higher numbers are ignored, and iteration is in ascending order."""

    def __init__(self, page_count: int) -> None:
        self.page_count = page_count
        self._flags = bytearray(page_count + 1)

    def __len__(self) -> int:
        return self._flags.count(1)

    def __bool__(self) -> bool:
        return 1 in self._flags

    def __contains__(self, number: int) -> bool:
        return number <= self.page_count and bool(self._flags[number])

    def __iter__(self) -> Iterator[int]:
        return self._between(1, self.page_count + 1)

    def add(self, first: int, count: int) -> None:
        """Add `count` consecutive pages."""
        count = max(0, min(count, self.page_count + 1 - first))
        self._flags[first : first + count] = b"\1" * count

    def take(self, first: int, count: int) -> set[int]:
        """Remove and return the members among `count` consecutive pages."""
        found = {*self._between(first, first + max(0, count))}
        for number in found:
            self._flags[number] = 0
        return found

    def without(self, other: PageSet | None) -> PageSet:
        """Return a copy that lacks the pages of `other`, a set for a database of the same size."""
        result = PageSet(self.page_count)
        kept = int.from_bytes(self._flags) & ~int.from_bytes(other._flags if other else b"")
        result._flags[:] = kept.to_bytes(len(self._flags))
        return result

    def _between(self, first: int, end: int) -> Iterator[int]:
        while (first := self._flags.find(1, first, end)) >= 0:
            yield first
            first += 1
