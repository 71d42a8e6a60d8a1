"""No kind of hang keeps a simulation running."""

import asyncio
import time

import pytest
from tests.simulation import watchdog
from tests.simulation.core.run import DEFAULT_PLAN, PRODUCTION, Run
from tests.simulation.system import room


def spin():
    while True:
        pass


@pytest.mark.slow
def test_endless_event_of_the_protocol_simulator_is_a_violation(monkeypatch):
    monkeypatch.setattr(watchdog, "EVENT_CPU_SECONDS", 0.2)
    run = Run(1, PRODUCTION, DEFAULT_PLAN)
    run.system.world.after(0, spin)
    assert "in spin" in run.run().violations[0]


@pytest.mark.slow
def test_endless_callback_fails_the_run_although_nothing_awaits_it(monkeypatch):
    async def start(system):
        system.loop.call_soon(spin)

    monkeypatch.setattr(watchdog, "EVENT_CPU_SECONDS", 0.3)
    monkeypatch.setattr(room.System, "start", start)
    assert "in spin" in room.play(1, lambda _: asyncio.sleep(1)).error


def test_endless_polling_fails_the_run():
    async def poll(system):
        system.loop.most_events = system.loop.events + 1000
        while True:
            await asyncio.sleep(0)

    assert "Livelock" in room.play(1, poll).error


@pytest.mark.slow
def test_blocked_run_is_killed(monkeypatch):
    monkeypatch.setattr(room, "RUN_SECONDS", 0.2)
    assert room.play(1, lambda _: time.sleep(600)).error == "the run did not end within 0.2 s"
