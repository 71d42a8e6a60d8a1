"""Programs and a load balancer for tests of clients by URL."""

import asyncio
import os
import subprocess
import sys
import textwrap

from starlette.responses import Response

from raylite import http

INSERT = "INSERT INTO t (v) VALUES (1)"


def count(database):
    return database.execute("SELECT count(*) FROM t").fetchone()[0]


def run_program(source, url, token):
    done = subprocess.run(
        [sys.executable, "-W", "error::ResourceWarning", "-c", textwrap.dedent(source)],
        env={**os.environ, "RAYLITE_URL": url, "RAYLITE_TOKEN": token},
        capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout


class Balancer:
    """Alternates between two gateways. Each status in `faults` replaces the response to one request, which has run.

    A WebSocket is closed instead.
    """

    def __init__(self):
        self.gateways = [http.application(websocket=True) for _ in range(2)]
        self.faults, self.on_fault = [], lambda: None

    async def __call__(self, scope, receive, send):
        async def send_or_close(message):
            if self.faults and len(message.get("bytes", b"")) > 1:
                self.faults.pop(0)
                self.on_fault()
                message = {"type": "websocket.close"}
            await send(message)

        self.gateways.reverse()
        if not self.faults or scope["type"] == "websocket":
            return await self.gateways[0](scope, receive, send_or_close)
        await self.gateways[0](scope, receive, asyncio.Queue().put)
        self.on_fault()
        return await Response("from the proxy", self.faults.pop(0))(scope, receive, send)
