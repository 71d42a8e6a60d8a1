"""`raylite serve --local`: a gateway and a whole system in one foreground process, without a Ray cluster."""

from __future__ import annotations

import signal
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import uvloop
from msgspec.structs import replace

from raylite.actors.cluster.gateways import GatewayOptions
from raylite.client import connecting, in_process, lifecycle
from raylite.client.regions import check_region_is_known
from raylite.client.runtime import client_region
from raylite.gateway.server import LISTEN_FAILURE_ADVICE, HttpServer, check_options, open_listening_socket
from raylite.protocol.errors import Unreachable


def serve_locally(
    options: GatewayOptions,
    data_dir: Path,
    token: str,
    databases: Sequence[str],
    overrides: Mapping[str, float | str],
    on_ready: Callable[[], None],
) -> None:
    """Create the missing `databases`, and serve until SIGINT or SIGTERM."""

    async def serve(bound: socket.socket) -> None:
        settings = lifecycle.settings()
        region = options.region or client_region(settings)
        await check_region_is_known(settings, region)
        server = HttpServer(replace(options, region=region), settings, token)
        await server.serve(bound, on_ready)

    check_options(options)
    # uvicorn raises the signal again when it has stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with (
            suppress(KeyboardInterrupt),
            open_listening_socket(options) as bound,
            in_process.local(data_dir, settings=overrides),
        ):
            for name in databases:
                connecting.connect(name, create=True)
            uvloop.run(serve(bound))
    except OSError as error:
        raise Unreachable(f"cannot serve at {options.url}", str(error), LISTEN_FAILURE_ADVICE) from error
