"""Other systems that keep as many copies, started on this machine to be measured in turns with raylite.

Their clients are Python programs too, on the event loop that raylite's driver has. A system that is not installed is
left out.
"""

from __future__ import annotations

import os
import random
import shutil
import socket
import subprocess
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager
from glob import glob
from pathlib import Path
from typing import Any, Protocol

import asyncpg
import grpc.aio as _grpc_aio
import redis.asyncio as _redis

from benchmarks import dqlite
from benchmarks.floor import Floor

COPIES = 5
COMMITTING = 3
TEXT = "x" * 100
ACCOUNTS = 100
TRANSFER_PROCEDURE = """
CREATE PROCEDURE transfer(source bigint, target bigint) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM balance FROM accounts WHERE id = source FOR UPDATE;
    UPDATE accounts SET balance = balance - 1 WHERE id = source;
    UPDATE accounts SET balance = balance + 1 WHERE id = target;
END $$
"""

Once = Callable[[], Awaitable[object]]
redis: Any = _redis  # its types say of each command that it may be synchronous
grpc_aio: Any = _grpc_aio  # it has no types


def two_accounts() -> list[int]:
    """Return two random accounts in ascending order, so that concurrent transfers cannot deadlock."""
    return sorted(random.sample(range(ACCOUNTS), 2))


class Peer(Protocol):
    """A system that runs. setup: what an acknowledged write has."""

    name: str
    setup: str

    async def writer(self) -> Once:
        """Writes a row, by a connection of its own; returns once enough copies have it."""
        ...

    async def reader(self) -> Once | None:
        """Return a function that reads one row at a replica, or None if this system's replicas serve no reads."""
        ...

    async def primary_reader(self) -> Once | None:
        """Return a function that reads one row at the primary, or None if this system is not measured there."""
        ...

    async def counter(self) -> Once | None:
        """Tells how many rows a copy shows; None if that is not asked of this system."""
        ...

    async def transactor(self) -> Once | None:
        """Return a function that runs one transfer, or None if the system has no interactive transactions."""
        ...

    async def leave(self) -> None:
        """Ends all connections."""


class Postgres:
    """A primary and five standbys, of which any three have flushed a commit before it is acknowledged."""

    name = "PostgreSQL"
    setup = f"flushed by the primary and ANY {COMMITTING} of {COPIES} standbys"

    def __init__(self, programs: Path, folder: Path) -> None:
        self._programs, self.folder = programs, folder
        self._user = "postgres" if os.geteuid() == 0 else None  # it refuses to run as root
        self._running: list[Path] = []
        self._connections: list[asyncpg.Connection] = []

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
        self._sql("CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint)")
        self._sql(f"INSERT INTO accounts SELECT generate_series(0, {ACCOUNTS - 1}), 0")
        self._sql(TRANSFER_PROCEDURE)

    async def writer(self) -> Once:
        """See `Peer`."""
        statement = await self._prepared(0, "INSERT INTO t (a, b) VALUES ($1, $2)")
        return lambda: statement.fetch(1, TEXT)

    async def reader(self) -> Once:
        """See `Peer`; a hot standby is asked."""
        statement = await self._prepared(1, "SELECT * FROM t WHERE id = $1")
        return lambda: statement.fetch(1)

    async def primary_reader(self) -> Once:
        """See `Peer`."""
        statement = await self._prepared(0, "SELECT * FROM t WHERE id = $1")
        return lambda: statement.fetch(1)

    async def counter(self) -> Once:
        """See `Peer`; a hot standby is asked."""
        return (await self._prepared(1, "SELECT max(id) FROM t")).fetchval

    async def transactor(self) -> Once:
        """See `Peer`."""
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
        """See `Peer`."""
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


class Redis:
    """A primary and five replicas that all sync each write, of which three have received it before it counts."""

    name = "Redis"
    setup = (
        f"flushed by the primary and received by {COMMITTING} of {COPIES} replicas, which flush it as well"
    )

    def __init__(self, program: str, folder: Path) -> None:
        self._program, self.folder = program, folder
        self._ports = free_ports(COPIES + 1)
        self._running: list[subprocess.Popen[bytes]] = []
        self._clients: list[Any] = []

    def start(self) -> None:
        """Returns before its replicas are there; the first write waits for them."""
        for number, port in enumerate(self._ports):
            folder = self.folder / str(number)
            folder.mkdir()
            source = ["--replicaof", f"127.0.0.1 {self._ports[0]}"] if number else []
            durable = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
            command = [self._program, "--port", str(port), "--bind", "127.0.0.1", *durable, *source]
            self._running.append(subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL))

    async def writer(self) -> Once:
        """See `Peer`."""
        client = self._client(0)

        async def write() -> None:
            both = client.pipeline(transaction=False).set("a", TEXT).execute_command("WAIT", COMMITTING, 0)
            await both.execute()

        return write

    async def reader(self) -> Once:
        """See `Peer`."""
        client = self._client(1)
        return lambda: client.get("a")

    async def counter(self) -> None:
        """See `Peer`."""

    transactor = primary_reader = counter

    async def leave(self) -> None:
        """See `Peer`."""
        for client in self._clients:
            await client.aclose()

    def _client(self, number: int) -> Any:
        client = redis.Redis(port=self._ports[number], single_connection_client=True)
        self._clients.append(client)
        return client

    def stop(self) -> None:
        """Ends all that was started."""
        for process in self._running:
            process.kill()
            process.wait()


class Etcd:
    """Five members, of which any three have flushed a write before it is acknowledged."""

    name = "etcd"
    setup = f"flushed by {COMMITTING} of {COPIES} members"

    def __init__(self, program: str, folder: Path) -> None:
        self._program, self.folder = program, folder
        self._ports, self._clients = free_ports(COPIES), free_ports(COPIES)
        self._running: list[subprocess.Popen[bytes]] = []
        self._channels: list[Any] = []

    def start(self) -> None:
        """Returns before they have a leader; the first write waits for one."""
        urls = [f"http://127.0.0.1:{port}" for port in self._ports]
        members = ",".join(f"{number}={url}" for number, url in enumerate(urls))
        for number, (url, port) in enumerate(zip(urls, self._clients, strict=True)):
            client = f"http://127.0.0.1:{port}"
            peers = ["--listen-peer-urls", url, "--initial-advertise-peer-urls", url]
            clients = ["--listen-client-urls", client, "--advertise-client-urls", client]
            cluster = ["--initial-cluster", members, "--data-dir", str(number), "--log-level", "error"]
            command = [self._program, "--name", str(number), *peers, *clients, *cluster]
            self._running.append(subprocess.Popen(command, cwd=self.folder, stderr=subprocess.DEVNULL))

    async def writer(self) -> Once:
        """See `Peer`. The message is a PutRequest: key, value."""
        put = self._method(0, "Put")
        return lambda: put(b"\x0a\x01a\x12" + bytes([len(TEXT)]) + TEXT.encode(), wait_for_ready=True)

    async def reader(self) -> Once:
        """See `Peer`; a member answers from what it has itself. The message is a RangeRequest: key, serializable."""
        get = self._method(1, "Range")
        return lambda: get(b"\x0a\x01a\x38\x01", wait_for_ready=True)

    async def counter(self) -> None:
        """See `Peer`."""

    transactor = primary_reader = counter

    async def leave(self) -> None:
        """See `Peer`."""
        for channel in self._channels:
            await channel.close()

    def _method(self, member: int, name: str) -> Any:
        own = [("grpc.use_local_subchannel_pool", 1)]
        channel = grpc_aio.insecure_channel(f"127.0.0.1:{self._clients[member]}", own)
        self._channels.append(channel)
        return channel.unary_unary(f"/etcdserverpb.KV/{name}")

    def stop(self) -> None:
        """Ends all that was started."""
        for process in self._running:
            process.kill()
            process.wait()


@contextmanager
def running(folder: Path) -> Generator[Sequence[Peer]]:
    """All that are installed, each in a folder of its own."""
    peers: list[Postgres | Redis | Etcd | dqlite.Dqlite | Floor] = []
    programs, server, etcd = _postgres_programs(), shutil.which("redis-server"), shutil.which("etcd")
    if programs is not None:
        peers.append(Postgres(programs, _own(folder / "postgres")))
    if server is not None:
        peers.append(Redis(server, _own(folder / "redis")))
    if etcd is not None:
        peers.append(Etcd(etcd, _own(folder / "etcd")))
    if dqlite.is_installed():
        peers.append(dqlite.Dqlite(_own(folder / "dqlite"), free_ports(COPIES), TEXT))
    peers.append(Floor(_own(folder / "floor"), TEXT))
    try:
        for peer in peers:
            peer.start()
        yield peers
    finally:
        for peer in peers:
            peer.stop()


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
    if os.geteuid() == 0 and folder.name == "postgres":
        shutil.chown(folder, "postgres")
    return folder


def _postgres_programs() -> Path | None:
    """Where all of PostgreSQL's programs are; Debian has only some of them on the path."""
    places = [*os.get_exec_path(), *sorted(glob("/usr/lib/postgresql/*/bin"), reverse=True)]
    needed = ("initdb", "pg_ctl", "pg_basebackup", "psql")
    return next(
        (Path(one) for one in places if all(os.path.exists(f"{one}/{name}") for name in needed)), None
    )


def free_ports(count: int) -> list[int]:
    """Ports of this machine at which nobody listens now."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports: list[int] = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports
