"""Measure `Database.load` and streamed reads at several sizes, beside `run_many` and PostgreSQL's COPY.

Each load and each read runs in a new client process, so that the rise of its peak RSS belongs to that call alone. The
rise includes the import of pyarrow. With `--local`, the client's process also contains all actors.
"""

from __future__ import annotations

import argparse
import asyncio
import csv
import multiprocessing
import re
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Any

import raylite
from benchmarks.record import Recorder
from raylite import dbapi
from raylite.protocol import limits

COLUMNS = ("id", "customer", "zip", "qty", "price")
CREATE = "CREATE TABLE t (id BIGINT, customer TEXT, zip TEXT, qty BIGINT, price DOUBLE PRECISION)"
SOURCES = ("csv", "parquet", "arrow")
BATCH_ROWS = 50_000


def made_rows(count: int) -> Iterator[tuple[int, str, str, int, float]]:
    for n in range(count):
        yield n, f"customer {n * 7919 % 1_000_003}", f"{n % 99_991:05}", n % 50, n % 10_000 / 4


def write_files(folder: Path, count: int) -> None:
    """Write the same rows as CSV, Parquet and an Arrow stream."""
    import pyarrow as pa  # noqa: PLC0415 - the clients must not have imported it before they measure
    import pyarrow.parquet  # noqa: PLC0415

    schema = pa.schema(
        zip(COLUMNS, (pa.int64(), pa.string(), pa.string(), pa.int64(), pa.float64()), strict=True)
    )
    rows = made_rows(count)
    with (
        open(folder / "t.csv", "w", newline="") as text,
        pyarrow.parquet.ParquetWriter(folder / "t.parquet", schema) as parquet,
        pa.ipc.new_stream(folder / "t.arrow", schema) as stream,
    ):
        writer = csv.writer(text, lineterminator="\n")
        writer.writerow(COLUMNS)
        while group := list(islice(rows, 20 * BATCH_ROWS)):  # row groups of pyarrow's default size
            writer.writerows(group)
            table = pa.table(list(map(list, zip(*group, strict=True))), schema=schema)
            parquet.write_table(table)
            stream.write_table(table, BATCH_ROWS)


def load(database: raylite.Database, folder: Path, source: str) -> int:
    if source != "arrow":
        return database.load("t", folder / f"t.{source}").rows
    import pyarrow as pa  # noqa: PLC0415 - see write_files

    with pa.OSFile(str(folder / "t.arrow")) as file:
        return database.load("t", pa.ipc.open_stream(file)).rows


def iterate(database: raylite.Database) -> int:
    connection = dbapi.connect(database.name, consistency="first-primary")
    try:
        return sum(1 for _ in connection.execute("SELECT * FROM t"))
    finally:
        connection.close()


def run_many(database: raylite.Database, folder: Path) -> int:
    """Insert the CSV file in the largest calls that `run_many` takes. Unlike a load, this is not atomic."""
    database.exec(CREATE)
    insert, count = database.prepare("INSERT INTO t VALUES (?, ?, ?, ?, ?)"), 0
    with open(folder / "t.csv", newline="") as file:
        rows = ((int(a), b, c, int(d), float(e)) for a, b, c, d, e in islice(csv.reader(file), 1, None))
        while part := list(islice(rows, limits.MANY_ROWS)):
            insert.run_many(part)
            count += len(part)
    return count


async def copy(folder: Path) -> float:
    """Return the seconds that PostgreSQL's COPY takes for the CSV file, including the commit on its standbys."""
    import asyncpg  # noqa: PLC0415 - see measure_rates

    connection = await asyncpg.connect(host=str(folder / "postgres"), port=5432, user="postgres")
    try:
        await connection.execute(f"DROP TABLE IF EXISTS t; {CREATE}")
        began = time.monotonic()
        await connection.copy_to_table("t", source=folder / "t.csv", format="csv", header=True)
        return time.monotonic() - began
    finally:
        await connection.close()


def memory_mb(field: str) -> float:
    found = re.search(rf"^{field}:\s*(\d+) kB", Path("/proc/self/status").read_text(), re.MULTILINE)
    assert found is not None
    return int(found[1]) * 1024 / 1e6


def client(
    data: Path, local: bool, name: str, count: int, work: Callable[..., int], *args: Any
) -> dict[str, float]:
    """Connect, and measure one piece of work."""
    (raylite.local if local else raylite.init)(data_dir=data)
    try:
        database = raylite.connect(name, create=True)
        database.exec("SELECT 1")
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        before, began = memory_mb("VmRSS"), time.monotonic()
        done = work(database, *args)
        seconds, rise = time.monotonic() - began, memory_mb("VmHWM") - before
        assert done == count, f"{done} rows instead of {count}"
        return {"seconds": round(seconds, 2), "rss_rise_mb": round(rise)}
    finally:
        raylite.shutdown()


def in_new_process(function: Callable[..., Any], *args: Any) -> Any:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *args).result()


def measure_size(folder: Path, local: bool, count: int) -> dict[str, object]:
    """Load each source into a new database, and read the first one back."""
    in_new_process(write_files, folder, count)
    figures: dict[str, object] = {"rows": count}
    for source in SOURCES:
        call = (client, folder / "raylite", local, f"{source}-{count}", count)
        figures[source] = in_new_process(*call, load, folder, source)
        if source == SOURCES[0]:
            figures["iterate"] = in_new_process(*call, iterate)
        if not local:
            raylite.delete_database(f"{source}-{count}")
    print(figures, flush=True)
    return figures


def measure_rates(folder: Path, count: int, rounds: int) -> dict[str, int]:
    """Return the rows per second of each way to insert one CSV file. They take turns, in a process that is warm."""
    from benchmarks.systems.postgres import postgres  # noqa: PLC0415 - the clients do not need asyncpg

    in_new_process(write_files, folder, count)
    ways: dict[str, Callable[[raylite.Database], object]] = {
        "load": lambda database: load(database, folder, "csv"),
        "load_parquet": lambda database: load(database, folder, "parquet"),
        "run_many": lambda database: run_many(database, folder),
    }
    seconds: dict[str, list[float]] = {}
    with postgres(folder) as peer:
        for number in range(rounds):
            for way, insert in ways.items():
                database = raylite.connect(f"{way}-{number}".replace("_", "-"), create=True)
                database.exec("SELECT 1")
                began = time.monotonic()
                insert(database)
                seconds.setdefault(way, []).append(time.monotonic() - began)
                raylite.delete_database(database.name)
            if peer is not None:
                seconds.setdefault("postgres_copy", []).append(asyncio.run(copy(folder)))
    rates = {way: round(count / median(taken)) for way, taken in seconds.items()}
    print("rows per second:", rates, flush=True)
    return rates


def main() -> None:
    """Measure on a temporary system."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--rows", type=int, nargs="+", default=[1_000_000, 10_000_000], help="sizes of the table"
    )
    parser.add_argument(
        "--rounds", type=int, default=3, help="rounds of the comparison, at the smallest size"
    )
    parser.add_argument("--local", action="store_true", help="use raylite.local() instead of Ray")
    recorder = Recorder("loading", parser)
    given = recorder.arguments
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as made:
        folder = Path(made)
        folder.chmod(0o755)  # PostgreSQL runs as another user
        try:
            if not given.local:
                raylite.init(data_dir=folder / "raylite")
            sizes = [measure_size(folder, given.local, count) for count in given.rows]
            with raylite.local() if given.local else nullcontext():
                rates = measure_rates(folder, min(given.rows), given.rounds)
        finally:
            raylite.shutdown()
    recorder.save(sizes=sizes, compared_rows=min(given.rows), rows_per_second=rates)


if __name__ == "__main__":
    main()
