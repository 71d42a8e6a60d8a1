"""The catalogue's table of the gateways that every storage node runs."""

from __future__ import annotations

import math
from typing import Final

import msgspec

from raylite.actors.registry.catalogue.catalogue import SqlStatementRunner
from raylite.protocol.errors import NotAllowed
from raylite.protocol.gateways import GatewayOptions

_OPTIONS_DECODER: Final = msgspec.json.Decoder(GatewayOptions)


class GatewayStore:
    """Reads and writes the options of `raylite serve --every-node`. A write is durable when its method returns."""

    def __init__(self, run: SqlStatementRunner) -> None:
        self._run_statement = run

    async def options_by_port(self) -> dict[int, GatewayOptions]:
        rows = await self._run_statement("SELECT options FROM gateways ORDER BY port")
        found = (_OPTIONS_DECODER.decode(str(text)) for (text,) in rows)
        return {one.port: one for one in found}

    async def put(self, options: GatewayOptions) -> None:
        """Store the options for their port. Raise `NotAllowed` if they require no token."""
        if options.allows_unauthenticated:
            raise NotAllowed("starting gateways without tokens automatically", "Omit `--insecure`.")
        if not math.isfinite(
            options.max_requests_per_second
        ):  # JSON has no infinity, and 0 also means no limit
            options = msgspec.structs.replace(options, max_requests_per_second=0.0)
        text = msgspec.json.encode(options).decode()
        await self._run_statement("INSERT OR REPLACE INTO gateways VALUES (?, ?)", options.port, text)

    async def remove(self, port: int) -> None:
        await self._run_statement("DELETE FROM gateways WHERE port = ?", port)
