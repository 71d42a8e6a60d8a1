"""A program in one region: it writes and reads in a session, again and again, and says what came of it.

Prints JSON: numbers whose writes were acknowledged, the longest time without one, reads, and what went back in time.
"""

from __future__ import annotations

import json
import sys
import time
from contextlib import suppress

import raylite


def main() -> None:
    """Runs for so many seconds."""
    region, seconds = sys.argv[1], float(sys.argv[2])
    timeout = None if "--default-timeout" in sys.argv else 5
    raylite.init()
    session = raylite.connect("shop").with_session()
    write = session.prepare("INSERT INTO t VALUES (?, ?)")
    read = session.prepare("SELECT max(n) AS n FROM t WHERE region = ?").bind(region)
    acknowledged, reads, backwards, pause, newest = list[int](), 0, 0, 0.0, 0
    read.first("n")
    print("begins", flush=True)
    began = last = time.monotonic()
    number = failed = 0
    while time.monotonic() - began < seconds:
        number += 1
        with suppress(raylite.Error):
            write.bind(region, number).run(timeout=timeout)
            acknowledged.append(number)
            now = time.monotonic()
            pause, last = max(pause, now - last), now
        with suppress(raylite.Error):
            seen = read.first("n", timeout=timeout) or 0
            assert isinstance(seen, int)
            reads += 1
            backwards += seen < max(newest, acknowledged[-1] if acknowledged else 0)
            newest = max(newest, seen)
        failed = 2 * number - len(acknowledged) - reads
        time.sleep(0.05)
    pause = max(pause, time.monotonic() - last)
    print(
        json.dumps(
            {
                "acknowledged": acknowledged,
                "pause": pause,
                "reads": reads,
                "backwards": backwards,
                "failed": failed,
            }
        )
    )
    raylite.shutdown()


if __name__ == "__main__":
    main()
