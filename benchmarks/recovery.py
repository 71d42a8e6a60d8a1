"""Time from the start of `raylite recover` to the first answer, for a small and a large system in a slow S3 mock."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.s3_server import Server

import raylite
from benchmarks.record import Recorder
from raylite.actors.cluster.final_upload import upload_awake_databases
from raylite.client.process import process
from raylite.router.background import background

REQUEST_SECONDS = 0.02


def fill(server: Server, folder: Path, count: int) -> str:
    """Create databases with one row each, and return the URL of a bucket that holds their cold storage."""

    def create(number: int) -> None:
        raylite.connect(f"tenant-{number}", create=True).exec(f"CREATE TABLE t AS SELECT {number} AS n")

    with raylite.local(folder, placement="shared"), ThreadPoolExecutor(16) as pool:
        list(pool.map(create, range(count)))
        if (
            upload := background.run(
                upload_awake_databases(process.peers.call, "registry", [], closing=False), seconds=None
            )
        ).reason:
            raise RuntimeError(upload)
    bucket = server.make_bucket()
    server.copy_folder(folder / "cold", bucket)
    return f"s3://{bucket}"


def seconds_to_first_answer(url: str, number: int) -> float:
    """Recover a system in an empty data directory, and read one database."""

    def run(*arguments: str) -> str:
        command = [sys.executable, "-P", "-m", "raylite.cli.main", *arguments, "--data", folder]
        return subprocess.check_output(command, text=True, timeout=600)

    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder:
        began = time.monotonic()
        try:
            run("recover", "--cold", url, "--no-report")
            found = run("execute", f"tenant-{number}", "SELECT n FROM t", "--mode", "csv", "--no-header")
            if int(found) != number:
                raise RuntimeError(f"tenant-{number} returned {found}")
            return time.monotonic() - began
        finally:
            run("down")


def main() -> None:
    """Recover the systems in alternating rounds. Each round reads a database that no earlier round has woken."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--databases", type=int, nargs="+", default=[50, 5000])
    parser.add_argument("--rounds", type=int, default=3)
    recorder = Recorder("recovery", parser)
    with Server() as server, tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder:
        for name in [name for name in os.environ if name.startswith("AWS_") or name == "RAY_ADDRESS"]:
            del os.environ[name]
        os.environ.update(
            AWS_ENDPOINT_URL=server.endpoint, AWS_REGION="us-east-1", AWS_EC2_METADATA_DISABLED="true",
            AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY="test",
        )  # fmt: skip
        urls = {
            str(count): fill(server, Path(folder, str(count)), count)
            for count in recorder.arguments.databases
        }
        server.delay_seconds = REQUEST_SECONDS
        seconds: dict[str, list[float]] = {count: [] for count in urls}
        for number in range(recorder.arguments.rounds):
            for count, url in urls.items():
                seconds[count].append(round(seconds_to_first_answer(url, number), 2))
                print(f"{count} databases: {seconds[count][-1]} s", flush=True)
    recorder.save(seconds=seconds)


if __name__ == "__main__":
    main()
