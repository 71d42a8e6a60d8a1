"""The event loop that runs beside gevent, in a patched process of its own."""

import subprocess
import sys

PROGRAM = """
import gevent.monkey; gevent.monkey.patch_all()
import asyncio, time
from raylite.router.background import background

async def main():
    loop = asyncio.get_running_loop()
    assert await loop.run_in_executor(None, lambda: time.sleep(0.01) or "executor") == "executor"
    future = loop.create_future()
    gevent.spawn_later(0.01, future.set_result, "greenlet")
    return await future

print(background.run(main(), 30))
"""


def test_greenlet_that_completes_a_future_wakes_the_loop():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100, check=False
    )
    assert done.stdout == "greenlet\n", done.stderr
