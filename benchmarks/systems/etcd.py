"""etcd: five members on loopback with default settings. A row is a key, and a tenant is a prefix.

The client calls etcd's gRPC API, and encodes its few messages itself.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import grpc.aio as _grpc_aio

from benchmarks.ports import free_ports
from benchmarks.workload import READ, ROWS, TEXT, UPDATE, Client

MEMBERS = 5
_ELECTION_SECONDS = 30
_PUTS_IN_A_TRANSACTION = 128
"""etcd's default limit."""
_SERIALIZABLE = b"\x38\x01"
"""The field of a RangeRequest with which a member answers from its own state."""
_VALUE = TEXT.encode()
grpc_aio: Any = _grpc_aio  # it has no types


def _field(number: int, value: bytes) -> bytes:
    """Encode a protobuf field of less than 128 bytes."""
    return bytes((number << 3 | 2, len(value))) + value


def _key(name: str, row: int) -> bytes:
    return _field(1, f"{name}/{row}".encode())


class Etcd:
    name = "etcd"
    flushed_by = f"3 of {MEMBERS} members"

    def __init__(self, ports: Sequence[int]) -> None:
        self._ports = ports
        self._channels: list[Any] = []

    async def create(self, names: Sequence[str]) -> None:
        transact = self._channel(await self._leader()).unary_unary("/etcdserverpb.KV/Txn")
        puts = [
            _field(2, _field(2, _key(name, row) + _field(2, _VALUE)))
            for name in names
            for row in range(1, ROWS + 1)
        ]
        for first in range(0, len(puts), _PUTS_IN_A_TRANSACTION):
            await transact(b"".join(puts[first : first + _PUTS_IN_A_TRANSACTION]))

    async def client(self) -> Client:
        """Return a client of the leader, whose reads are linearizable."""
        return self._client(await self._leader(), b"")

    async def replica_client(self) -> Client:
        leader = await self._leader()
        return self._client(next(one for one in self._ports if one != leader), _SERIALIZABLE)

    async def leave(self) -> None:
        for channel in self._channels:
            await channel.close()

    def _client(self, port: int, read_options: bytes) -> Client:
        channel = self._channel(port)
        get, put = (channel.unary_unary(f"/etcdserverpb.KV/{one}") for one in ("Range", "Put"))

        async def run(name: str, sql: str, row: int) -> str | None:
            if sql == READ:
                return TEXT if _VALUE in await get(_key(name, row) + read_options) else None
            if sql != UPDATE:
                raise ValueError(f"etcd has no equivalent of {sql}")
            await put(_key(name, row) + _field(2, _VALUE))
            return None

        return run

    def _channel(self, port: int) -> Any:
        own_connection = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        self._channels.append(grpc_aio.insecure_channel(f"127.0.0.1:{port}", own_connection))
        return self._channels[-1]

    async def _leader(self) -> int:
        """Wait for a leader, and return its port."""
        async with asyncio.timeout(_ELECTION_SECONDS), aiohttp.ClientSession() as session:
            while True:
                for port in self._ports:
                    with suppress(aiohttp.ClientConnectionError):
                        async with session.get(f"http://127.0.0.1:{port}/metrics") as response:
                            if "\netcd_server_is_leader 1\n" in await response.text():
                                return port
                await asyncio.sleep(0.1)


@contextmanager
def etcd(folder: Path) -> Generator[Etcd]:
    """Run the members."""
    ports = free_ports(2 * MEMBERS)
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    members = ",".join(f"{number}={url}" for number, url in enumerate(urls[MEMBERS:]))
    with ExitStack() as cleanup:
        for number, (client, peer) in enumerate(zip(urls[:MEMBERS], urls[MEMBERS:], strict=True)):
            command = ["etcd", "--name", str(number), "--data-dir", f"etcd-{number}", "--log-level", "error"]
            command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            command += ["--listen-client-urls", client, "--advertise-client-urls", client]
            command += ["--initial-cluster", members]
            member = cleanup.enter_context(subprocess.Popen(command, cwd=folder, stderr=subprocess.DEVNULL))
            cleanup.callback(member.kill)
        yield Etcd(ports[:MEMBERS])
