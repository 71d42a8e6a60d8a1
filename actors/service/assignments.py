"""Asks the registry whether primaries still belong in this process (docs/internals/protocol.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from itertools import count
from typing import Final

from raylite.protocol.system import PrimaryConfig
from raylite.runtime.platform.tasks import wait_for_event

_CONFIRMATION_SECONDS: Final = 5.0
"""Time after which the registry's answer is too old to allow a takeover."""


class AssignmentCheck:
    """The open questions of a host or dedicated primary.

    They travel in the process's reports. Without Ray's head, a process may be unable to call the registry.

    Attributes:
        questions: The actor's name for each open question, by its number.
    """

    def __init__(self) -> None:
        self._report_due = asyncio.Event()
        self._numbers = count(1)
        self._answers: dict[int, asyncio.Future[PrimaryConfig | None]] = {}
        self.questions: dict[int, str] = {}

    def report_now(self) -> None:
        """End the registry's current or next long poll."""
        self._report_due.set()

    async def wait_until_report_is_due(self, seconds: float) -> None:
        await wait_for_event(self._report_due, seconds)
        self._report_due.clear()

    async def confirm(self, actor: str) -> PrimaryConfig | None:
        """Return the primary's current configuration, or None if it has left or no answer comes in time."""
        number = next(self._numbers)
        self.questions[number] = actor
        answer = self._answers[number] = asyncio.get_running_loop().create_future()
        self.report_now()
        try:
            await asyncio.wait([answer], timeout=_CONFIRMATION_SECONDS)
            return answer.result() if answer.done() else None
        finally:
            del self.questions[number], self._answers[number]

    def on_answers(self, configs: Mapping[int, PrimaryConfig | None]) -> None:
        for number, config in configs.items():
            if (answer := self._answers.get(number)) and not answer.done():
                answer.set_result(config)
