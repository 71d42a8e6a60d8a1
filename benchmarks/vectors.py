"""Measure vector search through a session, beside NumPy's brute force and pgvector's HNSW index.

The data comes from `python -m benchmarks.embeddings`. The systems take turns with the same held-out queries, one
query at a time. pgvector gets the smallest `ef_search` that reaches raylite's recall. It is left out unless
`--postgres` names the programs of a PostgreSQL that has it:

    micromamba create -y -p /tmp/pgvector -c conda-forge postgresql pgvector
    python -m benchmarks.vectors --postgres /tmp/pgvector/bin
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import struct
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import asyncpg
import numpy as np

import raylite
from benchmarks import embeddings
from benchmarks.record import Recorder

K = 10
BATCH_ROWS = 5_000
TURN_QUERIES = 100
WARM_QUERIES = 20
FILTERED_QUERIES = 100
EF_SEARCHES = (10, 20, 30, 40, 50, 60, 80, 100, 130, 160, 200, 300, 400, 600, 1000)

Search = Callable[[Any], Awaitable[list[int]]]


def brute_force(vectors: Any, query: Any) -> list[int]:
    """The embeddings are normalized, so the inner product orders them as the cosine distance does."""
    scores = vectors @ query
    best = np.argpartition(scores, -K)[-K:]
    return list(best[np.argsort(-scores[best])].tolist())


def recall(found: list[list[int]], truth: list[list[int]]) -> float:
    return float(np.mean([len({*one} & {*true}) / K for one, true in zip(found, truth, strict=True)]))


async def measure(
    searches: dict[str, Search], queries: Any, truth: list[list[int]]
) -> dict[str, dict[str, float]]:
    found: dict[str, list[list[int]]] = {name: [] for name in searches}
    seconds: dict[str, list[float]] = {name: [] for name in searches}
    for start in range(0, len(queries), TURN_QUERIES):
        for name, search in searches.items():
            await asyncio.sleep(0.2)  # NumPy's threads spin for a moment after their work
            for query in queries[:WARM_QUERIES]:
                await search(-query)
            for query in queries[start : start + TURN_QUERIES]:
                began = time.perf_counter()
                found[name].append(await search(query))
                seconds[name].append(time.perf_counter() - began)
    return {
        name: {
            "recall": round(recall(found[name], truth), 3),
            "p50_ms": round(1000 * float(np.median(seconds[name])), 2),
            "p99_ms": round(1000 * float(np.quantile(seconds[name], 0.99)), 2),
        }
        for name in searches
    }


async def fill_raylite(vectors: Any) -> tuple[raylite.AsyncSession, float]:
    """Return a session, and the seconds that the index took."""
    database = await raylite.connect_async("vectors", create=True)
    await database.exec(
        "CREATE TABLE items (id INTEGER PRIMARY KEY, part INTEGER, embedding BLOB); CREATE INDEX parts ON items (part)"
    )
    for start in range(0, len(vectors), BATCH_ROWS):
        rows = [(id_, id_ % 100, one) for id_, one in enumerate(vectors[start : start + BATCH_ROWS], start)]
        await database.executemany("INSERT INTO items VALUES (?, ?, ?)", rows, timeout=300)
    began = time.monotonic()
    print(await database.create_vector_index("items", "embedding"), flush=True)
    seconds = time.monotonic() - began
    session = database.with_session("first-primary")
    await session.execute("SELECT 1")
    return session, seconds


def searching(session: raylite.AsyncSession, where: str | None = None) -> Search:
    async def search(query: Any) -> list[int]:
        return [
            id_
            for id_, _ in (
                await session.vector_search("items", "embedding", query, where=where, columns=["id"])
            ).rows
        ]

    return search


@contextmanager
def postgres(programs: Path, folder: Path) -> Generator[None]:
    """Run one server, with enough memory for the table, the index and its build."""
    user = "postgres" if os.geteuid() == 0 else None  # it refuses to run as root
    folder.mkdir()
    if user:
        shutil.chown(folder, user)

    def run(program: str, *arguments: str) -> None:
        command = [programs / program, "-D", folder / "data", *arguments]
        subprocess.run(command, check=True, cwd=folder, user=user, stdout=subprocess.DEVNULL)

    run("initdb", "-U", "postgres", "-A", "trust")
    settings = f"-k {folder} -c listen_addresses= -c shared_buffers=1GB -c maintenance_work_mem=1GB"
    run("pg_ctl", "start", "-w", "-l", str(folder / "log"), "-o", settings)
    try:
        yield
    finally:
        run("pg_ctl", "stop", "-m", "immediate")


async def fill_pgvector(connection: asyncpg.Connection, vectors: Any) -> tuple[Search, float]:
    """Return the search, and the seconds that the index took with its default settings."""
    await connection.execute(
        f"CREATE EXTENSION vector; CREATE TABLE items (id bigint PRIMARY KEY, embedding vector({vectors.shape[1]}))"
    )
    await connection.set_type_codec(
        "vector",
        encoder=lambda one: struct.pack(">HH", len(one), 0) + one.astype(">f4").tobytes(),
        decoder=bytes,
        format="binary",
    )
    await connection.copy_records_to_table("items", records=enumerate(vectors))
    began = time.monotonic()
    await connection.execute("CREATE INDEX ON items USING hnsw (embedding vector_cosine_ops)")
    seconds = time.monotonic() - began
    await connection.execute("VACUUM ANALYZE items")
    await connection.execute("CHECKPOINT")
    statement = await connection.prepare(
        f"SELECT id, embedding <=> $1 AS distance FROM items ORDER BY 2 LIMIT {K}"
    )

    async def search(query: Any) -> list[int]:
        return [row[0] for row in await statement.fetch(query)]

    return search, seconds


async def compare(vectors: Any, queries: Any, socket_folder: Path | None) -> dict[str, Any]:
    async def with_numpy(query: Any) -> list[int]:
        return brute_force(vectors, query)

    truth = [brute_force(vectors, one) for one in queries]
    session, build_seconds = await fill_raylite(vectors)
    searches, builds = (
        {"raylite": searching(session), "numpy": with_numpy},
        {"raylite": round(build_seconds, 1)},
    )
    figures: dict[str, Any] = {"rows": len(vectors), "dimensions": vectors.shape[1], "queries": len(queries)}
    connection = await asyncpg.connect(host=str(socket_folder), user="postgres") if socket_folder else None
    try:
        if connection is not None:
            searches["pgvector"], build_seconds = await fill_pgvector(connection, vectors)
            builds["pgvector"] = round(build_seconds, 1)
            wanted = recall([await searches["raylite"](one) for one in queries], truth)
            for figures["ef_search"] in EF_SEARCHES:
                await connection.execute(f"SET hnsw.ef_search = {figures['ef_search']}")
                if recall([await searches["pgvector"](one) for one in queries], truth) >= wanted:
                    break
            figures["pgvector_version"] = await connection.fetchval(
                "SELECT extversion FROM pg_extension WHERE extname = 'vector'"
            )
        figures |= {
            "systems": await measure(searches, queries, truth),
            "build_seconds": builds,
            "filtered": {},
        }
    finally:
        if connection is not None:
            await connection.close()
    for percent in (20, 1):
        ids = np.flatnonzero(np.arange(len(vectors)) % 100 < percent)
        some, matching = queries[:FILTERED_QUERIES], vectors[ids]
        best = [ids[brute_force(matching, one)].tolist() for one in some]
        figures["filtered"] |= await measure(
            {str(percent): searching(session, f"part < {percent}")}, some, best
        )
    figures["served_by"] = (await session.vector_search("items", "embedding", queries[0])).meta.served_by
    return figures


def main() -> None:
    """Measure on a temporary system."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rows", type=int, default=embeddings.ROWS, help="size of the table")
    parser.add_argument("--queries", type=int, default=embeddings.QUERIES, help="number of queries")
    parser.add_argument("--cache", type=Path, default=embeddings.CACHE, help="folder with the embeddings")
    parser.add_argument(
        "--postgres", type=Path, help="folder with the programs of a PostgreSQL that has pgvector"
    )
    parser.add_argument("--local", action="store_true", help="use raylite.local() instead of Ray")
    recorder = Recorder("vectors", parser)
    given = recorder.arguments
    vectors, queries = embeddings.load(given.cache)
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as made:
        folder = Path(made)
        folder.chmod(0o755)  # PostgreSQL runs as another user
        sockets = folder / "postgres" if given.postgres else None
        try:
            (raylite.local if given.local else raylite.init)(data_dir=folder / "raylite")
            with postgres(given.postgres.resolve(), sockets) if sockets else nullcontext():
                figures = asyncio.run(compare(vectors[: given.rows], queries[: given.queries], sockets))
        finally:
            raylite.shutdown()
    for name, value in figures.items():
        print(f"{name}: {value}")
    recorder.save(**figures)


if __name__ == "__main__":
    main()
