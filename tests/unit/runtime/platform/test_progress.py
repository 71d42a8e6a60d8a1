"""Another process tells a loop that stands still from one that is idle or busy."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys

import pytest

from raylite.runtime.platform import progress

CHILD = """
import asyncio, sys, threading, time
from raylite.runtime.platform import progress

def tick():
    while True:
        time.sleep(0.01)

async def main():
    progress.enable_loop_stall_detection()
    threading.Thread(target=tick, daemon=True).start()  # as Ray's threads do, it runs although the loop does not
    print(flush=True)
    while sys.argv[1] == "spinning":
        pass
    if sys.argv[1] == "deadlocked":
        threading.Event().wait()
    await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "expected"),
    [("idle", True), ("spinning", True), ("stopped", False), ("deadlocked", sys.platform != "linux")],
)
def test_only_a_loop_that_stands_still_makes_no_progress(state, expected, monkeypatch):
    if not expected:
        monkeypatch.setattr(progress, "LOOP_STALL_THRESHOLD_SECONDS", 0.6)

    async def verdicts(pid):
        """On a busy machine, the child takes a while to reach its state."""
        first = await progress.probe_event_loop_health(pid)
        async with asyncio.timeout(60):
            while not expected and not (await progress.probe_event_loop_health(pid)).is_stalled:
                await asyncio.sleep(0.05)
            is_measured = state == "spinning" and sys.platform == "linux"
            while (
                is_measured
                and (await progress.probe_event_loop_health(pid)).loop_thread_cpu_seconds
                < first.loop_thread_cpu_seconds + 0.1
            ):
                await asyncio.sleep(0.05)
        return not (await progress.probe_event_loop_health(pid)).is_stalled

    with subprocess.Popen([sys.executable, "-c", CHILD, state], stdout=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            if state == "stopped":
                child.send_signal(signal.SIGSTOP)
            assert asyncio.run(verdicts(child.pid)) is expected
        finally:
            child.kill()
