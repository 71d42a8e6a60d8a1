"""Primaries that verify their own archives now and then. In one process, without Ray."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.services.actors.cold.forking import run
from tests.services.actors.compacting import restarted
from tests.support.cold_system import ColdSystem, says
from tests.support.waiting import until

from raylite.actors.primary.primary import Primary
from raylite.actors.primary.restore_check import PeriodicRestoreCheck
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.status import Verified
from raylite.runtime.platform import machine


async def verified(primary: Primary) -> float:
    """How long ago, once it was."""

    async def so() -> bool:
        return (await primary.status()).verified_seconds is not None

    await until(so)
    found = (await primary.status()).verified_seconds
    assert found is not None
    return found


@pytest.mark.slow
def test_status_says_how_long_ago_it_was_also_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        assert (await primary.status()).verified_seconds is None
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        assert await verified(primary) < 60

        async def noted() -> bool:
            return (tmp_path / "primary" / "drill").exists()

        await until(noted)
        monkeypatch.setattr(limits, "DRILL_SECONDS", 3600.0)
        primary = await restarted(system, "primary")
        await system.query("primary:shop", "INSERT INTO t VALUES (1)")
        assert (await primary.status()).verified_seconds is not None

        async def well() -> bool:
            return (await primary.status()).problems == ()

        await until(well)

    monkeypatch.setattr(limits, "DRILL_SECONDS", 0.2)
    run(tmp_path, case)


@pytest.mark.slow
def test_its_age_is_a_metric(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        async def exported() -> bool:
            return ("raylite_cold_verified_age_seconds", "primary:shop") in system.surroundings.gauges

        await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        await verified(primary)
        await until(exported)
        age = system.surroundings.gauges["raylite_cold_verified_age_seconds", "primary:shop"]
        assert 0 <= age < 60

    monkeypatch.setattr(limits, "METRICS_SECONDS", 0.02)
    monkeypatch.setattr(limits, "DRILL_SECONDS", 0.2)
    run(tmp_path, case)


@pytest.mark.slow
def test_what_is_corrupt_is_found_without_being_asked_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        await verified(primary)
        for segment in (system.cold / "databases").rglob("log/*"):
            data = bytearray(segment.read_bytes())
            data[len(data) // 2] ^= 4
            segment.write_bytes(data)
        await says(primary, "the restore test from cold storage failed at")

    monkeypatch.setattr(limits, "DRILL_SECONDS", 0.2)
    run(tmp_path, case)


def test_a_restore_check_that_fails_says_so_and_is_tried_again_before_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outcomes: list[Verified | None] = [None, Verified("b", 1, "00", ()), Verified("b", 1, "00", ("a page",))]
    problems: list[str] = []

    async def verify() -> Verified:
        problems.append(drill.problem_message)
        found = outcomes.pop(0)
        if found is None:
            raise Unreachable("cold storage", "it is away")
        return found

    async def main() -> None:
        task = asyncio.create_task(drill.run())

        async def found() -> bool:
            return "a page" in drill.problem_message

        await until(found)
        task.cancel()

    monkeypatch.setattr(limits, "DRILL_SECONDS", 0.1)
    drill = PeriodicRestoreCheck(verify, tmp_path / "drill", lambda: 1000.0)
    asyncio.run(main())
    assert problems[0] == problems[2] == ""
    assert "could not be verified: cold storage" in problems[1]


@pytest.mark.parametrize("draws", [(0.999, 0.0), (0.999, 0.999), (0.0, 0.0), (0.0, 0.999)])
def test_first_restore_check_is_due_within_a_day_but_not_at_the_start(tmp_path, monkeypatch, draws):
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)
        raise asyncio.CancelledError

    monkeypatch.setattr(machine.current_machine, "random", iter(draws).__next__)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(PeriodicRestoreCheck(None, tmp_path / "drill", lambda: 1e6).run())
    assert 3600 <= pauses[0] <= 86_400


def test_a_note_that_cannot_be_read_is_none(tmp_path: Path) -> None:
    async def never() -> Verified:
        raise AssertionError

    for text in ("", "{}", "null", '{"at": "x"}'):
        (tmp_path / "drill").write_text(text)
        assert (
            PeriodicRestoreCheck(never, tmp_path / "drill", lambda: 1000.0).seconds_since_last_check is None
        )


@pytest.mark.parametrize(("days", "least", "most"), [(1.2, 10, 31), (3, 0.1, 1)])
def test_overdue_restore_check_is_spread_out_until_it_is_far_behind(tmp_path, monkeypatch, days, least, most):
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)
        raise asyncio.CancelledError

    (tmp_path / "drill").write_text('{"at": 0, "found": null}')
    monkeypatch.setattr(machine.current_machine, "random", lambda: 0.9)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(PeriodicRestoreCheck(None, tmp_path / "drill", lambda: days * 86_400).run())
    assert least <= pauses[0] <= most
