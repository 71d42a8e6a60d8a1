"""Holds operations back until the catalogue can serve them."""

from __future__ import annotations

import asyncio
from typing import Final

from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.dispatch import Needs, handles
from raylite.protocol import limits
from raylite.protocol.config import Config, lease_seconds_above_default
from raylite.protocol.errors import StorageFull, Unreachable, UnsupportedVersion
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.registry import WaitUntilReady

CATALOGUE_OPEN_TIMEOUT_SECONDS: Final = 30.0
"""Time that a caller waits for the catalogue to open, with the default lease."""


class CatalogueGate:
    """Knows whether the catalogue is open, and makes callers wait for that."""

    def __init__(self, primary: CataloguePrimary, config: Config) -> None:
        self._primary = primary
        self._config = config
        self._attempted = asyncio.Event()
        self._error: StorageFull | UnsupportedVersion | None = None
        self.is_open = False

    def open(self) -> None:
        self.is_open = True
        self._error = None
        self._attempted.set()

    def refuse(self, error: StorageFull | UnsupportedVersion) -> None:
        """Tell callers why the catalogue cannot open, until it does."""
        self._error = error
        self._attempted.set()

    @property
    def problem(self) -> str:
        error = self._error
        return f"cannot open the catalogue: {error.summary}. {error.advice}" if error else ""

    async def ensure(self, needs: Needs) -> None:
        """Wait until a handler's needs are met. Raises `Unreachable` if the catalogue does not open in time."""
        if needs is Needs.CURRENT_SYSTEM:
            self.check_not_replaced()  # no wait would help
        if needs >= Needs.OPEN_CATALOGUE:
            await self._wait_until_open()
        if needs >= Needs.QUORUM:
            until = boottime() + limits.CONFIRM_SECONDS  # killed followers restart quickly
            while not self._primary.has_quorum() and boottime() < until:  # noqa: ASYNC110 - no event marks a quorum
                await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        if needs is Needs.CURRENT_SYSTEM:
            self.check_not_replaced()

    def check_not_replaced(self) -> None:
        if error := self._primary.process_context.successor_watch.error:
            raise error.with_traceback(None)

    @handles(WaitUntilReady, Needs.QUORUM)
    async def epoch(self, _: WaitUntilReady) -> int:
        return self._primary.epoch

    async def _wait_until_open(self) -> None:
        seconds = CATALOGUE_OPEN_TIMEOUT_SECONDS + lease_seconds_above_default(self._config)
        try:
            async with asyncio.timeout(seconds):
                await self._attempted.wait()
        except TimeoutError:
            found = "; ".join((await self._primary.status()).problems)
            doing = found or (
                "the registry is still starting"
                if self._primary.replicator
                else "another process has locked its directory"
            )
            raise Unreachable(
                "the registry", f"the catalogue of databases is not open yet ({doing})"
            ) from None
        if self._error is not None:
            raise self._error.with_traceback(None)
