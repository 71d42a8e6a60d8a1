"""A SeaweedFS server on loopback, behind a proxy that delays and counts requests. `weed` must be on the PATH."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from botocore.exceptions import BotoCoreError, ClientError
from botocore.session import Session

DELAY_SECONDS = 0.02
START_SECONDS = 60.0
KINDS = ("PUT", "LIST", "GET", "DELETE", "HEAD", "POST")
BUCKET = "raylite"


@dataclass
class S3:
    """A running server. `pids` are its process and the proxy's. While `is_down` is set, the proxy hangs up."""

    direct_port: int
    proxy_port: int
    pids: set[int]
    counters: Any
    is_down: Any

    def url(self, prefix: str, *, delayed: bool = True) -> str:
        return f"s3://{BUCKET}/{prefix}?endpoint=http://127.0.0.1:{self.proxy_port if delayed else self.direct_port}"

    def requests(self) -> Counter[str]:
        """Return how many requests of each kind have passed the proxy."""
        return +Counter(dict(zip(KINDS, self.counters, strict=True)))


@contextmanager
def seaweedfs() -> Iterator[S3]:
    """Run the server, with the dummy credentials that this process and its children get too."""
    if not shutil.which("weed"):
        raise SystemExit(
            "This benchmark needs SeaweedFS's `weed` on the PATH. conda-forge has it as `seaweedfs`."
        )
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(
        AWS_ACCESS_KEY_ID="dummy", AWS_SECRET_ACCESS_KEY="dummy", AWS_REGION="us-east-1",
        AWS_EC2_METADATA_DISABLED="true", AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    )  # fmt: skip
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raylite-s3-"))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
        with ExitStack() as probes:
            ports = {
                f"{part}.{kind}": probes.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[
                    1
                ]
                for part in ("master", "volume", "filer", "s3")
                for kind in ("port", "port.grpc")
            }
        command = [
            "weed", "server", "-s3", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false",
            "-master.telemetry.url=http://127.0.0.1:1", "-s3.port.iceberg=0", "-volume.max=64",
            "-master.volumeSizeLimitMB=1024", *(f"-{name}={port}" for name, port in ports.items()),
        ]  # fmt: skip
        server = stack.enter_context(
            subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        )
        stack.callback(server.kill)
        _create_bucket(ports["s3.port"])
        context = multiprocessing.get_context("fork")
        counters = context.RawArray("q", len(KINDS))
        is_down = context.Event()
        proxy = context.Process(
            target=lambda: asyncio.run(_proxy(listener, ports["s3.port"], counters, is_down))
        )
        proxy.start()
        stack.callback(proxy.kill)
        yield S3(ports["s3.port"], listener.getsockname()[1], {server.pid, proxy.pid or 0}, counters, is_down)


def _create_bucket(port: int) -> None:
    deadline = time.monotonic() + START_SECONDS
    client = Session().create_client("s3", "us-east-1", endpoint_url=f"http://127.0.0.1:{port}")
    while time.monotonic() < deadline:
        with suppress(BotoCoreError, ClientError):
            client.create_bucket(Bucket=BUCKET)
        with suppress(BotoCoreError, ClientError):
            client.put_object(Bucket=BUCKET, Key="ready", Body=b"x")
            return
        time.sleep(0.3)
    raise TimeoutError(f"SeaweedFS did not start within {START_SECONDS:g} s")


async def _proxy(listener: socket.socket, port: int, counters: Any, is_down: Any) -> None:
    async def relay_responses(server: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await server.read(1 << 20):
                client.write(data)
                await client.drain()
        client.close()

    async def relay_requests(requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        client.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        responses, server = await asyncio.open_connection("127.0.0.1", port)
        relay = asyncio.create_task(relay_responses(responses, client))
        with suppress(OSError, asyncio.IncompleteReadError):
            while True:
                head = await requests.readuntil(b"\r\n\r\n")
                if is_down.is_set():
                    break
                length = re.search(rb"(?im)^content-length: *(\d+)", head)
                body = await requests.readexactly(int(length[1]) if length else 0)
                method, target, _ = head.decode().split(" ", 2)
                counters[KINDS.index("LIST" if "list-type=" in target else method)] += 1
                await asyncio.sleep(DELAY_SECONDS)
                server.write(head + body)
        server.close()
        await relay

    await (await asyncio.start_server(relay_requests, sock=listener, backlog=1024)).serve_forever()
