"""Fill one large database, and time the operations whose cost can grow with its size.

The script uses only the public API, so the Python of an earlier release can run it too.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Generator
from pathlib import Path

import psutil

import raylite
from benchmarks.record import Recorder

ROWS_PER_WRITE = 8000
FILL = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) "
    "INSERT INTO t (random, zeros) SELECT randomblob(500), zeroblob(500) FROM n"
)
TIMEOUT_SECONDS = 1800
STEPS = ("failover", "replica", "fork", "past", "restore", "verify")


class Peaks:
    """Samples the disk space and the anonymous memory that the system uses."""

    def __init__(self, folder: Path) -> None:
        self.disk = self.memory = self.largest_process = 0
        self._folder, self._used_before = folder, shutil.disk_usage(folder).used
        threading.Thread(target=self._sample, daemon=True).start()

    def _sample(self) -> None:
        while self._folder.exists():
            with contextlib.suppress(psutil.Error, OSError):
                self.disk = max(self.disk, shutil.disk_usage(self._folder).used - self._used_before)
                infos = [one.memory_info() for one in psutil.Process().children(recursive=True)]
                sizes = [one.rss - getattr(one, "shared", 0) for one in infos]
                self.memory = max(self.memory, sum(sizes))
                self.largest_process = max([self.largest_process, *sizes])
            time.sleep(0.5)


def until(condition: Callable[[], object]) -> None:
    """Repeat a call until its result is true. A call that was certainly not applied may fail meanwhile."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(raylite.Unavailable):
            if condition():
                return
        time.sleep(0.05)
    raise TimeoutError


def measure(folder: Path, megabytes: int, steps: list[str]) -> dict[str, dict[str, float]]:
    """Return the seconds, peak disk and peak memory of the fill and of each step."""
    peaks, found = Peaks(folder), dict[str, dict[str, float]]()

    @contextlib.contextmanager
    def timed(step: str) -> Generator[None]:
        began, peaks.disk, peaks.memory, peaks.largest_process = time.perf_counter(), 0, 0, 0
        yield
        seconds = time.perf_counter() - began
        until(lambda: peaks.memory and peaks.disk)
        found[step] = {
            "seconds": round(seconds, 2),
            "disk_gb": round(peaks.disk / 1e9, 1),
            "memory_gb": round(peaks.memory / 1e9, 2),
            "largest_process_gb": round(peaks.largest_process / 1e9, 2),
        }
        print(step, found[step], flush=True)

    db = raylite.connect("large", create=True)
    db.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, random BLOB, zeros BLOB); CREATE TABLE events (n)")
    writes = -(-megabytes * 1_000_000 // (1024 * ROWS_PER_WRITE))
    with timed("fill"):
        for _ in range(writes):
            until(lambda: db.prepare(FILL).bind(ROWS_PER_WRITE).run(timeout=TIMEOUT_SECONDS))
    until(db.span)

    def write_and_read_at_replica() -> bool:
        session = db.with_session()
        session.prepare("INSERT INTO events VALUES (randomblob(50000))").run()
        return not session.prepare("SELECT max(id) FROM t").all().meta.served_by_primary

    def kill(role: str) -> None:
        os.kill(next(one.pid for one in db.info().actors if one.role == role), signal.SIGKILL)

    until(write_and_read_at_replica)
    if "failover" in steps:
        with timed("failover"):
            kill("primary")
            db.prepare("INSERT INTO events VALUES (1)").run(timeout=TIMEOUT_SECONDS)
    if "replica" in steps:
        with timed("replica"):
            for path in folder.glob(f"databases/{db.info().database_id}/replica-*/generation-*/database"):
                path.unlink()
            kill("replica")
            until(write_and_read_at_replica)
    rows = ", ".join(str(1 + writes * ROWS_PER_WRITE * number // 5) for number in range(5))
    count = f"SELECT count(*) AS n FROM t WHERE id IN ({rows})"

    def delete_rows() -> str:
        session = db.with_session()
        session.prepare("INSERT INTO events VALUES (2)").run()
        for row in rows.split(", "):
            db.prepare(f"DELETE FROM t WHERE id = {row}").run()
        return session.bookmark

    if "restore" in steps:
        before = delete_rows()
        with timed("restore"):
            db.restore(before)
            assert db.prepare(count).first("n", timeout=TIMEOUT_SECONDS) == 5
    if "verify" in steps:
        with timed("verify"):
            assert not db.verify().problems
    if "past" in steps:
        before = delete_rows()
        with timed("past"):
            assert db.at(before).prepare(count).first("n", timeout=TIMEOUT_SECONDS) == 5
    if "fork" in steps:
        with timed("fork"):
            last = db.fork("copy").prepare("SELECT max(id) AS n FROM t").first("n", timeout=TIMEOUT_SECONDS)
            assert last == writes * ROWS_PER_WRITE
    return found


def main() -> None:
    """Run the benchmark on one node with one replica."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=2000)
    parser.add_argument("--steps", nargs="*", choices=STEPS, default=STEPS)
    recorder = Recorder("size", parser)
    arguments = recorder.arguments
    with tempfile.TemporaryDirectory(prefix="raylite-large-") as folder:
        raylite.init("local", data_dir=folder, regions=["enam"])
        try:
            found = measure(Path(folder), arguments.megabytes, arguments.steps)
        finally:
            raylite.shutdown()
    recorder.save(megabytes=arguments.megabytes, steps=found)


if __name__ == "__main__":
    main()
