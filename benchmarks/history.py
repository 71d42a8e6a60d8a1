"""The first query and the second backup of a small database, by its age, on SeaweedFS behind a delay of 20 ms.

The archives are aged in virtual time, with a write every 3 s.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rich.console import Console
from tests.support.aging import UPLOADS_PER_DAY, WRITES_PER_UPLOAD, Tenant
from tests.support.cold_world import MemoryStore

import raylite
from benchmarks.compare import wait_until_idle
from benchmarks.record import Recorder
from benchmarks.s3 import S3, seaweedfs
from raylite.actors.backup.verification import verify_backup
from raylite.actors.cold import copying
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.client.process import process
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.system import REGISTRY_ACTOR_NAME
from raylite.router.background import background

WARM_UP = ("warm-1", "warm-2", "warm-3")
Figures = dict[str, list[tuple[float, int]]]
"""The seconds and the requests of each round."""


def measure(s3: S3, work: Callable[[], object]) -> tuple[float, int]:
    before, began = s3.requests().total(), time.perf_counter()
    work()
    return round(time.perf_counter() - began, 3), s3.requests().total() - before


def ignore_progress(*_: int) -> None:
    """Show nothing."""


def age(folder: Path, database_id: str, uploads: int) -> tuple[MemoryStore, MemoryStore]:
    """Return a database's store a day before the last of so many uploads, and after it."""
    with Tenant(
        folder, database_id, began=time.time() - (uploads / UPLOADS_PER_DAY + 0.1) * 86_400
    ) as tenant:
        tenant.write(max(0, uploads - UPLOADS_PER_DAY))
        yesterday = tenant.store.copy()
        tenant.write(min(uploads, UPLOADS_PER_DAY))
    return yesterday, tenant.store


def first_queries(s3: S3, ages: list[int], figures: Figures) -> None:
    """Recover the system in an empty data directory on Ray, and query each database once."""

    def query(name: str, uploads: int) -> None:
        if raylite.connect(name).execute("SELECT max(n) FROM t").rows != [(uploads * WRITES_PER_UPLOAD,)]:
            raise RuntimeError(f"{name} lacks writes")

    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder:
        command = [sys.executable, "-P", "-m", "raylite.cli.main"]
        os.environ["RAYLITE_DATA"] = folder
        try:
            subprocess.check_output(
                [*command, "recover", "--cold", s3.url("cold"), "--no-report"], timeout=600
            )
            raylite.init(data_dir=folder)
            for name in WARM_UP:  # these start the hosts
                query(name, 1)
            time.sleep(12)  # their first uploads
            wait_until_idle()
            for uploads in ages:
                figures[str(uploads)].append(measure(s3, partial(query, f"aged-{uploads}", uploads)))
        finally:
            raylite.shutdown()
            subprocess.check_output([*command, "down"], timeout=600)


def back_up(source: str, target: str, database_id: str, goal: Bookmark, folder: Path) -> None:
    """Copy and verify as `raylite backup` does."""
    copying.copy_store(open_store(source), open_store(target), ignore_progress, copying.select_new)
    if problem := verify_backup(Archive(open_store(target), database_id), goal, folder).problem:
        raise RuntimeError(problem)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--uploads", type=int, nargs="+", default=[1, 3600, 21_600, 36_000, 216_000])
    parser.add_argument("--rounds", type=int, default=3)
    recorder = Recorder("history", parser)
    ages = recorder.arguments.uploads
    os.environ.pop("RAY_ADDRESS", None)
    opens: Figures = defaultdict(list)
    backups: Figures = defaultdict(list)
    with seaweedfs() as s3, tempfile.TemporaryDirectory(prefix="raylite-bench-") as name:
        folder, direct = Path(name), lambda prefix: open_store(s3.url(prefix, delayed=False))
        wanted = dict.fromkeys(WARM_UP, 1) | {f"aged-{uploads}": uploads for uploads in ages}
        with raylite.local(folder / "system"):
            ids = {one: raylite.create_database(one, placement="shared").database_id for one in wanted}
            background.run(process.peers.call(REGISTRY_ACTOR_NAME, "flush_to_cold_storage"))
        copying.copy_store(open_store(str(folder / "system/cold")), direct("cold"), ignore_progress)
        stores = {one: age(folder / one, ids[one], uploads) for one, uploads in wanted.items()}
        for one, (_, store) in stores.items():
            copying.copy_archives(store, direct("cold"), [ids[one]], ignore_progress, copying.select_all)
        for number in range(recorder.arguments.rounds):
            first_queries(s3, ages[:: -1 if number % 2 else 1], opens)
            for one, (yesterday, store) in stores.items():
                if wanted[one] > UPLOADS_PER_DAY:
                    copying.copy_store(store, direct(one), ignore_progress)
                    copying.copy_store(yesterday, direct(target := f"backup-{number}-{one}"), ignore_progress)
                    goal = Archive(store, ids[one]).list_segments()[-1][0].last_position
                    work = partial(back_up, s3.url(one), s3.url(target), ids[one], goal, folder)
                    backups[str(wanted[one])].append(measure(s3, work))
    results = {}
    for uploads in ages:
        store = stores[f"aged-{uploads}"][1]
        sent = store.requests
        results[str(uploads)] = {
            "objects": len(store.objects),
            "mb": round(sum(len(data) for data, _ in store.objects.values()) / 1e6, 1),
            "put_and_list_per_upload": round((sent["put"] + sent["list"] + 2 * sent["now"]) / uploads, 3),
            "open": opens[str(uploads)],
            "backup": backups[str(uploads)],
        }
    Console().print(results)
    recorder.save(by_uploads=results)


if __name__ == "__main__":
    main()
