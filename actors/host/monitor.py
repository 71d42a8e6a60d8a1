"""Sums up the state of a host's guests for `raylite status`, the log and the metrics."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raylite.actors import log
from raylite.actors.host.guest import Copy
from raylite.policies import limits
from raylite.policies.status import ActorStatus

_IDLE_CHECKED: Final = 20
"""Idle, healthy guests whose status is checked in each round. They take turns."""
_NAMED_PROBLEMS: Final = 5


class Monitor:
    """Checks the guests that are active, starting or unhealthy, so that idle guests cost almost nothing."""

    def __init__(self) -> None:
        self._last: dict[Copy, ActorStatus] = {}

    @property
    def problems(self) -> tuple[str, ...]:
        """The problems at the last check. A problem that several guests have appears once."""
        guests_of: dict[str, list[str]] = {}
        for status in self._last.values():
            for problem in status.problems:
                guests_of.setdefault(problem, []).append(status.actor)
        found = [
            f"{names[0]}{f' and {len(names) - 1:,} more' if names[1:] else ''}: {problem}"
            for problem, names in guests_of.items()
        ]
        hidden = len(found) - _NAMED_PROBLEMS
        more = [f"{hidden:,} more problems of databases in this host are in the node's log"]
        return (*found[:_NAMED_PROBLEMS], *(more if hidden > 0 else ()))

    async def check(self, services: Iterable[Copy]) -> None:
        """Run one round, and log what has changed."""
        running = dict.fromkeys(services)
        self._last = {one: status for one, status in self._last.items() if one in running}
        due = dict.fromkeys([*self._last][:_IDLE_CHECKED])
        for one in running:
            last = self._last.get(one)
            if last is None or last.problems or one.idleness.seconds < 2 * limits.METRICS_SECONDS:
                due[one] = None
        for one in due:
            status = await one.status()
            before = self._last.pop(one, None) or ActorStatus(one.name, "", one.region, 0, "")
            self._last[one] = status
            for event in log.changes(before, status):
                log.note(event)
