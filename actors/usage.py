"""What an actor is asked for, and what watchers of a system are told of it (docs/reference/metrics.md)."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from heapq import nlargest
from itertools import chain, repeat
from math import frexp, inf
from typing import Final

from raylite.actors import tracing
from raylite.actors.machine import boottime
from raylite.actors.sqlite.engine import Execution
from raylite.actors.stream.codec import to_failure
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Error, Invalid, PartlyApplied
from raylite.policies.fingerprints import without_literals
from raylite.policies.query import Answer, Failure, Query, Texts
from raylite.policies.status import ActorStatus, Tally, Work
from raylite.policies.system import database_of


class Idleness:
    """How long ago somebody last asked an actor for something. queries: what is being done that `ended` was told of."""

    def __init__(self, clock: Callable[[], float] = boottime) -> None:
        self._clock, self._last, self._busy = clock, clock(), 0
        self.queries: dict[int, tuple[Query, float]] = {}

    @property
    def seconds(self) -> float:
        """0.0 while something is being done for somebody."""
        return 0.0 if self._busy else self._clock() - self._last

    def end(self) -> None:
        """Somebody asks for something now."""
        self._last = self._clock()

    @contextlib.contextmanager
    def ended(self, query: Query) -> Generator[None]:
        """For the time of what somebody asks for."""
        self.add(1)
        self.queries[id(query)] = query, self._clock()
        try:
            yield
        finally:
            self.queries.pop(id(query), None)  # an inner one may have done so
            self.add(-1)

    def add(self, things: int) -> None:
        """So many more things are done for somebody now, or less."""
        self._busy += things
        self._last = self._clock()


Metric = tuple[str, float, dict[str, str]]
"""Name, value, tags; a name always has the same tags."""
_EXPONENTS: Final = range(-12, 7)
"""Of the histogram's bounds, powers of two: from a quarter of a millisecond to a minute."""


class Served:
    """Answers the queries of a copy, and counts them. tallies: by `without_literals`, those that took longest.

    `_known`: the same by the texts themselves.
    """

    def __init__(self, actor: str, region: str, *, primary: bool) -> None:
        self._actor, self._region, self._primary = actor, region, primary
        self.work = Work()
        self._lengths: Counter[int] = Counter()
        self.tallies: dict[str, Tally] = {}
        self._known: Texts[Tally] = Texts(limits.REMEMBERED_TEXTS)

    def answer(
        self, query: Query, execution: Execution, mark: Bookmark, began: float, ran: float | None = None
    ) -> Answer | Failure:
        """What the caller gets of a query that has run.

        began: when that was asked for, on the clock of `boottime`; ran: when it had run, now unless given.
        """
        if query.trace:
            sql_ms = sum(one.meta.duration_ms for one in execution.results)
            tracing.served(query, self._actor, began, boottime() if ran is None else ran, sql_ms)
        work = self.work
        texts = chain(query.statements, repeat(query.statements[-1]))  # a script's has many results
        for statement, result in zip(texts, execution.results, strict=False):
            did, tally = result.meta, self._known.get(statement.sql) or self._tally(statement.sql)
            read, written = did.rows_read or 0, did.rows_written or 0
            work.rows_read += read
            work.rows_written += written
            tally.runs += 1
            tally.ms += did.duration_ms
            tally.slowest_ms = max(tally.slowest_ms, did.duration_ms)
            tally.rows_read += read
            tally.rows_written += written
            tally.returned += len(result.rows)
        if execution.error is not None:
            return self.fail(execution.error, str(mark))
        now = boottime()
        seconds = max(now - began, 1e-6)
        if execution.wrote and ran is not None:
            work.writes += 1
            work.quorum_seconds += now - ran
        self._lengths[frexp(seconds)[1]] += 1
        work.queries += 1
        work.seconds += seconds
        return Answer(execution.results, str(mark), self._actor, self._region, self._primary, execution.wrote)

    def _tally(self, sql: str) -> Tally:
        """That of a text that is new, or was forgotten."""
        text = without_literals(sql.strip()[: limits.TALLIED_CHARACTERS])
        if text not in self.tallies and len(self.tallies) >= limits.TALLIED_TEXTS:
            longest = nlargest(limits.TALLIED_TEXTS // 2, self.tallies.items(), lambda one: one[1].ms)
            self.tallies = dict(longest)
            self._known.clear()
        tally = self.tallies.setdefault(text, Tally())
        self._known.note(sql, tally)
        return tally

    def fail(self, error: Error, mark: str = "") -> Failure:
        """What the caller gets of a query that failed, by its own fault or not."""
        if isinstance(error, Invalid | PartlyApplied):
            self.work.queries += 1
            self.work.errors += 1
        else:
            self.work.refused += 1
        return to_failure(error, mark)

    def measured(self) -> Iterator[tuple[str, float, str]]:
        """Names, values, and of a histogram's part its bound."""
        for name in ("queries", "errors", "refused", "rows_read", "rows_written", "writes", "quorum_seconds"):
            yield f"raylite_{name}_total", getattr(self.work, name), ""
        yield "raylite_query_seconds_sum", self.work.seconds, ""
        yield "raylite_query_seconds_count", self._lengths.total(), ""
        for bound in _EXPONENTS:
            shorter = sum(count for exponent, count in self._lengths.items() if exponent <= bound)
            yield "raylite_query_seconds_bucket", shorter, f"{2.0**bound:g}"
        yield "raylite_query_seconds_bucket", self._lengths.total(), f"{inf:+}".replace("inf", "Inf")


def measured(status: ActorStatus, served: Served) -> Iterator[Metric]:
    """All that is told of an actor."""
    tags = {"actor": status.actor, "region": status.region, "role": status.role}
    yield "raylite_problems", len(status.problems), tags
    if status.lag_ms is not None:
        yield "raylite_confirm_lag_seconds", status.lag_ms / 1000, tags
    if status.role == "follower":
        yield "raylite_follower_databases", status.databases, tags
        yield "raylite_syncs_total", status.syncs, tags
        yield "raylite_sync_seconds_total", status.sync_seconds, tags
    if status.role not in ("primary", "replica"):
        return
    tags = {**tags, "database": database_of(status.actor)}
    yield "raylite_wal_bytes", status.wal_bytes, tags
    yield "raylite_queries_under_way", status.under_way, tags
    if status.needed:
        yield "raylite_epoch", status.epoch, tags
        yield "raylite_database_bytes", status.database_bytes, tags
        yield "raylite_followers_missing", max(0, status.needed - status.answering), tags
    if status.verified_seconds is not None:
        yield "raylite_cold_verified_age_seconds", status.verified_seconds, tags
    for name, value, bound in served.measured():
        yield name, value, {**tags, "le": bound} if name.endswith("_bucket") else tags
