"""Describes an actor's work for its log: slow queries, and a periodic summary."""

from __future__ import annotations

from collections import Counter
from itertools import accumulate

import msgspec

from raylite.protocol import limits
from raylite.protocol.sql.abbreviation import text_for_log
from raylite.protocol.status import ActorStatus
from raylite.protocol.wording import count_with_noun
from raylite.runtime.platform import log


class ActivityLog:
    """The log of one actor's work, including the work of a host's guests."""

    def __init__(self) -> None:
        self._before = ActorStatus("", "", "", 0, "")
        self._latencies_before: Counter[int] = Counter()
        self._slow_count = 0

    def record_slow_query(self, actor: str, timing: str, sql: str) -> None:
        """Log a slow query without its values. Beyond a few for each summary, only count it."""
        self._slow_count += 1
        if self._slow_count <= limits.SLOW_QUERIES_PER_SUMMARY:
            log.write_detail(
                log.event_of(actor, "slow query", f"{timing}: {text_for_log(sql)}" if sql else timing)
            )

    def summarize(self, status: ActorStatus, latencies: Counter[int]) -> str:
        """Describe the work since the previous call, or return "" if there was none.

        `latencies` counts all successful queries by the exponent of 2 that bounds their seconds.
        """
        before, work = self._before, status.work
        recent = latencies - self._latencies_before
        parts = []
        if queries := work.queries - before.work.queries:
            parts.append(count_with_noun(queries, "query", "queries"))
        counts = {
            "wrote": work.writes - before.work.writes,
            "failed": work.errors - before.work.errors,
            "refused": work.refused - before.work.refused,
            "slow": self._slow_count,
        }
        parts += [f"{count:,} {name}" for name, count in counts.items() if count]
        if recent:
            mean = (work.seconds - before.work.seconds) / recent.total()
            parts.append(f"mean {_ms(mean)}, 99% under {_ms(_bound_of_99_percent(recent))}")
        if (syncs := status.syncs - before.syncs) > 0:
            mean = (status.sync_seconds - before.sync_seconds) / syncs
            parts.append(f"{count_with_noun(syncs, 'fsync')}, mean {_ms(mean)}")
        if status.bookmark and (parts or status.bookmark != before.bookmark):
            parts.append(f"bookmark {status.bookmark}")
        if parts and status.lag_ms is not None:
            parts.append(f"lag {_ms(status.lag_ms / 1000)}")
        self._before = msgspec.structs.replace(status, work=msgspec.structs.replace(work))
        self._latencies_before = latencies.copy()
        self._slow_count = 0
        return ", ".join(parts)


def _bound_of_99_percent(latencies: Counter[int]) -> float:
    exponents = sorted(latencies)
    totals = accumulate(latencies[one] for one in exponents)
    return next(
        2.0**one for one, total in zip(exponents, totals, strict=True) if total >= 0.99 * latencies.total()
    )


def _ms(seconds: float) -> str:
    return f"{1000 * seconds:,.{2 if seconds < 0.01 else 0}f} ms"
