"""Compare requests to a gateway that has ten tokens with those to one that has 50,000, and time revocations.

Each gateway is a `serve --local` process. The requests use all of its tokens in turn.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import random
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import cycle
from multiprocessing.connection import Connection
from pathlib import Path

import raylite
from raylite.cli.lifecycle.cluster import find_free_ports
from raylite.client.catalogue import choose_admin
from raylite.gateway.local import serve_locally
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.operations import CreateToken
from raylite.protocol.tokens import Scope
from raylite.router.background import background

READ = json.dumps(
    {"requests": [{"type": "execute", "stmt": {"sql": "SELECT 1"}}, {"type": "close"}]}
).encode()


def serve(count: int, port: int, data: Path, pipe: Connection) -> None:
    async def create(numbers: range) -> list[raylite.NewToken]:
        operations = (CreateToken(str(one), Scope.WRITE, database="shop") for one in numbers)
        return await asyncio.gather(*map(admin.send, operations))

    def revoke_on_request() -> None:
        """A revocation that does not pass through the gateway reaches it as one from another gateway does."""
        pipe.send(tokens)
        while True:
            pipe.send(raylite.revoke_token(pipe.recv()))

    with raylite.local(data):
        raylite.create_database("shop")
        admin, _ = choose_admin("")
        batches = (range(count)[at : at + 50] for at in range(0, count, 50))
        tokens = [one.token for batch in batches for one in background.run(create(batch))]
    revoker = threading.Thread(target=revoke_on_request, daemon=True)
    serve_locally(GatewayOptions("127.0.0.1", port, ""), data, "", (), revoker.start)


class Gateway:
    def __init__(self, connection: HTTPConnection, pipe: Connection) -> None:
        self.connection = connection
        self.pipe = pipe
        self.tokens: list[str] = pipe.recv()
        self.turns = cycle(self.tokens)

    def accepts(self, token: str) -> bool:
        self.connection.request("POST", "/db/shop/v3/pipeline", READ, {"authorization": f"Bearer {token}"})
        with self.connection.getresponse() as response:
            response.read()
            assert response.status in (200, 401), response.status
            return response.status == 200

    def mean_ms(self, requests: int) -> float:
        self.connection.close()  # the gateway may have closed it while it was idle
        started = time.perf_counter()
        for _ in range(requests):
            assert self.accepts(next(self.turns))
        return (time.perf_counter() - started) / requests * 1000

    def revocation_seconds(self, number: int) -> float:
        time.sleep(random.random() * (number % 2))  # without a pause, it just misses the gateway's fetch
        self.pipe.send(str(number))
        self.pipe.recv()
        started = time.perf_counter()
        while self.accepts(self.tokens[number]):
            assert time.perf_counter() - started < 60
        return time.perf_counter() - started


@contextmanager
def gateway_with(count: int) -> Iterator[Gateway]:
    context = multiprocessing.get_context("spawn")
    (port,), (ours, theirs) = find_free_ports(1), context.Pipe()
    with (
        tempfile.TemporaryDirectory() as data,
        closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection,
    ):
        child = context.Process(target=serve, args=(count, port, Path(data), theirs))
        child.start()
        theirs.close()
        try:
            gateway = Gateway(connection, ours)
            print(f"{count:,} tokens: the first request after the start took {gateway.mean_ms(1):.0f} ms")
            yield gateway
        finally:
            child.terminate()
            child.join(60)


def main() -> None:
    parser = argparse.ArgumentParser(prog="just bench tokens", description=__doc__)
    parser.add_argument("--tokens", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--requests", type=int, default=2500, help="in each round")
    options = parser.parse_args()
    with gateway_with(options.tokens) as many, gateway_with(10) as few:
        rounds = [
            (few.mean_ms(options.requests), many.mean_ms(options.requests)) for _ in range(options.rounds)
        ]
        ratios = [second / first for first, second in rounds]
        first, second = map(statistics.median, zip(*rounds, strict=True))
        print(f"a read: {first:.3f} ms with 10 tokens, {second:.3f} ms with {options.tokens:,}")
        print(f"ratio: {statistics.median(ratios):.2f} (from {min(ratios):.2f} to {max(ratios):.2f})")
        print(f"slowest of 10 revocations: {max(map(many.revocation_seconds, range(10))):.2f} s")


if __name__ == "__main__":
    main()
