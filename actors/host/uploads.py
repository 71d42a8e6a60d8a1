"""Uploads the latest writes of all primaries of a host, without the registry."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Final

from raylite.actors.primary.primary import Primary
from raylite.protocol import limits
from raylite.protocol.errors import Error

MAX_CONCURRENT_PRIMARY_UPLOADS: Final = 32
"""The most primaries of one host that flush to cold storage at a time. They share the host's upload threads."""


async def flush_primaries_to_cold_storage(primaries: Iterable[Primary]) -> dict[str, str]:
    """Upload each primary's committed writes to cold storage. Return the reasons for failures, by primary name.

    All uploads together may take `limits.COLD_FLUSH_TIMEOUT_SECONDS`.
    """
    waiting = [*primaries]
    failures = {one.name: f"no response within {limits.COLD_FLUSH_TIMEOUT_SECONDS:g} s" for one in waiting}

    async def work() -> None:
        while waiting:
            primary = waiting.pop()
            try:
                await primary.flush_to_cold_storage()
            except Error as error:
                failures[primary.name] = error.summary
            else:
                del failures[primary.name]

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limits.COLD_FLUSH_TIMEOUT_SECONDS):
            await asyncio.gather(*(work() for _ in range(MAX_CONCURRENT_PRIMARY_UPLOADS)))
    return failures
