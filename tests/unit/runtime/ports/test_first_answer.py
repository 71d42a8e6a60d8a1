"""The first answer of several calls counts, however late the earlier ones err."""

from __future__ import annotations

import asyncio

import pytest
from tests.support import virtual_loop

from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.runtime.ports.peers import run_hedged_actor_lookup


class Calls:
    """Each call takes its own time and then ends as scripted; the last one's script is that of all later ones."""

    def __init__(self, *script: tuple[float, str]) -> None:
        self._script = script
        self.made = self.cancelled = 0

    async def one(self) -> str:
        seconds, answer = self._script[min(self.made, len(self._script) - 1)]
        self.made += 1
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        if not answer:
            raise Unreachable("primary:shop", "it died")
        return answer


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CONNECT_TIMEOUT_SECONDS", 0.5)


def test_a_call_that_errs_late_holds_nobody_up_and_is_given_up() -> None:
    async def case() -> None:
        calls = Calls((60.0, ""), (0.0, "here"))
        assert await run_hedged_actor_lookup(calls.one, "primary:shop", 0.02) == "here"
        await asyncio.sleep(0)
        assert (calls.made, calls.cancelled) == (2, 1)

    asyncio.run(case())


def test_one_that_errs_at_once_ends_it_if_no_other_is_under_way() -> None:
    async def case() -> None:
        calls = Calls((0.0, ""))
        with pytest.raises(Unreachable, match="it died"):
            await run_hedged_actor_lookup(calls.one, "primary:shop", 0.02)
        assert calls.made == 1

    asyncio.run(case())


def test_an_early_call_that_errs_while_another_is_under_way_is_no_answer() -> None:
    async def case() -> None:
        calls = Calls((0.03, ""), (0.1, "here"))
        assert await run_hedged_actor_lookup(calls.one, "primary:shop", 0.02) == "here"

    asyncio.run(case())


def test_attempt_that_fails_at_once_is_followed_by_a_pause() -> None:
    async def case() -> None:
        calls = Calls((0.35, "here"), *[(0.0, "")] * 10, (0.0, "too many attempts"))
        assert await run_hedged_actor_lookup(calls.one, "primary:shop", 0.1) == "here"
        assert calls.made == 4

    virtual_loop.run(case())


@pytest.mark.slow
def test_nobody_who_answers_is_said_in_time() -> None:
    async def case() -> None:
        calls = Calls((60.0, "never"))
        with pytest.raises(Unreachable, match=r"within 0\.5 s"):
            await run_hedged_actor_lookup(calls.one, "primary:shop", 0.02)
        await asyncio.sleep(0)
        assert calls.cancelled == calls.made > 2

    asyncio.run(case())
