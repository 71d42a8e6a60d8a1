"""Keeps a process's usage until the registry has stored it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from raylite.protocol import limits
from raylite.protocol.features.usage import ReportId, UsageReport, UsageSample, statement_label
from raylite.protocol.jurisdictions import id_suffix_of
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.runtime.platform.machine import token_hex

_SAMPLES_PER_REPORT: Final = 50
"""A report is one transaction of the catalogue, for which wakes and other changes wait."""
_REMEMBERED_STATEMENTS: Final = 2000
"""How many texts of labelled statements a process keeps. Databases that run the same statement share its text."""


class UsageOutbox:
    """The samples of all primaries and replicas of one process, including those that have closed.

    The catalogue is outside every jurisdiction. A report about a database in one has labels instead of SQL, and the
    text stays in this process.
    """

    def __init__(self) -> None:
        self._open: deque[tuple[UsageSample, Callable[[], None]]] = deque()
        self._unconfirmed: list[UsageReport] = []
        self._last_id = ReportId()
        self._texts_by_label: BoundedStringKeyCache[str] = BoundedStringKeyCache(_REMEMBERED_STATEMENTS)

    def add(self, sample: UsageSample, end: Callable[[], None]) -> None:
        """Add a sample that its meter changes until `end` is called. If there are too many, drop the oldest."""
        if len(self._open) >= limits.UNSTORED_USAGE_SAMPLES:
            dropped_end = self._open.popleft()[1]
            if dropped_end != end:
                dropped_end()
        self._open.append((sample, end))

    def reports(self, stored: ReportId) -> list[UsageReport]:
        """Forget the reports up to `stored`, and return the others, followed by those of the open samples."""
        if stored.source == self._last_id.source:
            self._unconfirmed = [one for one in self._unconfirmed if one.id.number > stored.number]
        while self._open and len(self._unconfirmed) * _SAMPLES_PER_REPORT < limits.UNSTORED_USAGE_SAMPLES:
            taken = [self._open.popleft() for _ in range(min(len(self._open), _SAMPLES_PER_REPORT))]
            for sample, end in taken:
                end()
                if id_suffix_of(sample.database_id):
                    sample.statements = {self._label(sql): one for sql, one in sample.statements.items()}
            self._last_id = ReportId(self._last_id.source or token_hex(8), self._last_id.number + 1)
            self._unconfirmed.append(UsageReport(self._last_id, [sample for sample, _ in taken]))
        return [*self._unconfirmed]

    def statement_texts(self, labels: Iterable[str]) -> dict[str, str]:
        """Return the SQL of those labels that this process remembers."""
        return {label: self._texts_by_label[label] for label in labels if label in self._texts_by_label}

    def _label(self, sql: str) -> str:
        self._texts_by_label.put(label := statement_label(sql), sql)
        return label
