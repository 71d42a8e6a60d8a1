"""PostgreSQL with five standbys. It has a table for each tenant, and its client is asyncpg."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from glob import glob
from pathlib import Path
from typing import Any

import asyncpg

from benchmarks.timing import Once
from benchmarks.workload import BANK, READ, TENANT, TEXT, UPDATE, Client, two_accounts

COPIES = 5
COMMITTING = 3
TRANSFER_PROCEDURE = """
CREATE PROCEDURE transfer(source bigint, target bigint) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM balance FROM accounts WHERE id = source FOR UPDATE;
    UPDATE accounts SET balance = balance - 1 WHERE id = source;
    UPDATE accounts SET balance = balance + 1 WHERE id = target;
END $$
"""


class Postgres:
    """A primary and five standbys, of which any three have flushed a commit before it is acknowledged."""

    name = "PostgreSQL"
    flushed_by = f"The primary, and {COMMITTING} of {COPIES} standbys"

    def __init__(self, programs: Path, folder: Path) -> None:
        self._programs, self.folder = programs, folder
        self._user = "postgres" if os.geteuid() == 0 else None  # it refuses to run as root
        self._running: list[Path] = []
        self._connections: list[asyncpg.Connection] = []
        self._names: Sequence[str] = ()

    def start(self) -> None:
        """Returns once all standbys are there."""
        primary = self.folder / "0"
        self._run("initdb", "-D", primary, "-U", "postgres", "-A", "trust", "--no-instructions")
        with open(primary / "postgresql.conf", "a") as settings:
            settings.write(f"listen_addresses = ''\nunix_socket_directories = '{self.folder}'\n")
        self._serve(0)
        for number in range(1, COPIES + 1):
            source = f"host={self.folder} port=5432 user=postgres application_name=s{number}"
            self._run("pg_basebackup", "-D", self.folder / str(number), "-d", source, "-R", "-c", "fast")
            self._serve(number)
        names = ", ".join(f"s{number}" for number in range(1, COPIES + 1))
        self._sql(f"ALTER SYSTEM SET synchronous_standby_names = 'ANY {COMMITTING} ({names})'")
        self._sql("SELECT pg_reload_conf()")
        self._sql("CREATE TABLE t (id bigserial PRIMARY KEY, a bigint, b text)")
        self._sql(f"INSERT INTO t (a, b) VALUES (1, '{TEXT}')")
        for sql in *BANK, TRANSFER_PROCEDURE:
            self._sql(sql)

    async def create(self, names: Sequence[str]) -> None:
        connection = await self.connect()
        for name in names:
            for sql in TENANT:
                await connection.execute(sql.format(t=name))
        self._names = names

    async def client(self) -> Client:
        """Return a client that has prepared every tenant's statements."""
        client = await self._client(0)
        for name in self._names:
            await client(name, READ, 0)
            await client(name, UPDATE, 0)  # no row has this key
        return client

    async def replica_client(self) -> Client:
        return await self._client(1)

    async def _client(self, number: int) -> Client:
        connection = await self.connect(number, statement_cache_size=20_000)
        return lambda name, sql, *values: connection.fetchval(sql.format(t=name, p="$1"), *values)

    async def transactor(self) -> Once:
        """Return a function that runs a transfer as an interactive transaction."""
        balance = await self._prepared(0, "SELECT balance FROM accounts WHERE id = $1 FOR UPDATE")
        connection = self._connections[-1]
        add = await connection.prepare("UPDATE accounts SET balance = balance + $1 WHERE id = $2")

        async def transact() -> None:
            source, target = two_accounts()
            async with connection.transaction():
                await balance.fetch(source)
                await add.fetch(-1, source)
                await add.fetch(1, target)

        return transact

    async def procedure_caller(self) -> Once:
        """Return a function that runs the transfer of `transactor` as a stored procedure."""
        call = await self._prepared(0, "CALL transfer($1, $2)")
        return lambda: call.fetch(*two_accounts())

    async def leave(self) -> None:
        for connection in self._connections:
            await connection.close()

    async def first_write(self, name: str) -> None:
        """Create a database, connect to it and create a table."""
        if not self._connections:
            await self._prepared(0, "SELECT 1")
        await self._connections[0].execute(f'CREATE DATABASE "{name}"')
        connection = await asyncpg.connect(host=str(self.folder), user="postgres", database=name)
        await connection.execute("CREATE TABLE t (a bigint)")
        await connection.close()

    async def connect(self, number: int = 0, **options: Any) -> asyncpg.Connection:
        """Return a new connection to the primary, or to the standby with this number."""
        connection = await asyncpg.connect(
            host=str(self.folder), port=5432 + number, user="postgres", **options
        )
        self._connections.append(connection)
        return connection

    async def _prepared(self, number: int, sql: str) -> Any:
        return await (await self.connect(number)).prepare(sql)

    def stop(self) -> None:
        """Ends all that was started."""
        while self._running:
            self._run("pg_ctl", "stop", "-D", self._running.pop(), "-m", "immediate")

    def _serve(self, number: int) -> None:
        folder = self.folder / str(number)
        log = folder / "log"
        self._run("pg_ctl", "start", "-w", "-D", folder, "-l", log, "-o", f"-p {5432 + number}")
        self._running.append(folder)

    def _sql(self, text: str) -> None:
        self._run("psql", "-h", self.folder, "-U", "postgres", "-qc", text)

    def _run(self, program: str, *arguments: object) -> None:
        command = [self._programs / program, *map(str, arguments)]
        subprocess.run(command, check=True, cwd=self.folder, user=self._user, stdout=subprocess.DEVNULL)


@contextmanager
def postgres(folder: Path) -> Generator[Postgres | None]:
    """Run PostgreSQL alone. Yield None if it is not installed."""
    programs = _postgres_programs()
    peer = None if programs is None else Postgres(programs, _own(folder / "postgres"))
    try:
        if peer is not None:
            peer.start()
        yield peer
    finally:
        if peer is not None:
            peer.stop()


def _own(folder: Path) -> Path:
    folder.mkdir()
    if os.geteuid() == 0:
        shutil.chown(folder, "postgres")
    return folder


def _postgres_programs() -> Path | None:
    """Where all of PostgreSQL's programs are; Debian has only some of them on the path."""
    places = [*os.get_exec_path(), *sorted(glob("/usr/lib/postgresql/*/bin"), reverse=True)]
    needed = ("initdb", "pg_ctl", "pg_basebackup", "psql")
    return next(
        (Path(one) for one in places if all(os.path.exists(f"{one}/{name}") for name in needed)), None
    )
