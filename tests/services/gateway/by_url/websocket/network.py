"""Gateways with the server that `raylite serve` runs, and a TCP balancer whose connections can fall silent."""

import asyncio
import gc
import socket
import sys
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import uvloop

from raylite.client import lifecycle
from raylite.gateway.server import HttpServer
from raylite.protocol.gateways import GatewayOptions


@contextmanager
def real_gateway(**options):
    """Yield the server, with its `port` and `url`."""
    with socket.create_server(("127.0.0.1", 0)) as bound, ExitStack() as cleanup:
        cleanup.callback(sys.setswitchinterval, sys.getswitchinterval())
        cleanup.callback(gc.set_threshold, *gc.get_threshold())
        cleanup.callback(gc.unfreeze)
        port, ready = bound.getsockname()[1], threading.Event()
        server = HttpServer(GatewayOptions("127.0.0.1", port, "local", **options), lifecycle.settings())
        server.port, server.url = port, f"http://127.0.0.1:{port}"
        server.thread = threading.Thread(
            target=uvloop.run, args=(server.serve(bound, ready.set),), daemon=True
        )
        server.thread.start()
        cleanup.callback(server.thread.join, 60)
        cleanup.callback(server.drain)
        assert ready.wait(60)
        yield server


class TcpBalancer:
    """Passes each new connection to `port`."""

    def __init__(self, port):
        self.port, self.connections, self.open_websockets = port, [], set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self._is_closed, self._held_when_new = False, ()
        self._thread = threading.Thread(target=asyncio.run, args=(self._run(),), daemon=True)
        self._thread.start()

    def hold(self, *directions, also_new=False):
        """Delay the `requests` or `responses` of the open connections, until the next call."""
        self._held_when_new = directions if also_new else ()
        for held in self.connections:
            held[:] = directions

    def close(self):
        self._is_closed = True
        self._thread.join(30)

    async def _run(self):
        with closing(await asyncio.start_server(self._serve, sock=self._listener)):
            while not self._is_closed:
                await asyncio.sleep(0.02)

    async def _serve(self, reader, writer):
        async def pipe(source, sink, direction):
            with closing(sink), suppress(OSError):
                while data := await source.read(1 << 16):
                    if data.startswith(b"GET /websocket"):
                        self.open_websockets.add(writer)
                    while direction in held:
                        await asyncio.sleep(0.01)
                    sink.write(data)

        self.connections.append(held := [*self._held_when_new])
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            from_gateway, to_gateway = await asyncio.open_connection("127.0.0.1", self.port)
            await asyncio.gather(
                pipe(reader, to_gateway, "requests"), pipe(from_gateway, writer, "responses")
            )
        self.open_websockets.discard(writer)
