"""Watches the followers on behalf of all primaries of a host."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from raylite.actors.primary.primary import Primary
from raylite.actors.service import Service


class FollowerWatch:
    """One heartbeat for each follower, however many databases the follower holds."""

    def __init__(self, host: Service, primaries: Callable[[], Iterable[Primary]]) -> None:
        self._host, self._primaries = host, primaries

    @property
    def silent(self) -> tuple[str, ...]:
        """The followers that do not respond."""
        return ()

    async def run(self) -> None:
        """Watch until cancelled."""
