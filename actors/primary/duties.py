"""Starts the background tasks of an open primary: follower repair, the spare process and test restores."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path

from raylite.actors.platform.machine import wall
from raylite.actors.primary.members import Rejoining, Replacing
from raylite.actors.primary.replicator import Replicator
from raylite.actors.primary.restore_check import RestoreCheck
from raylite.actors.service.registry_client import Registrar
from raylite.actors.service.service import Service
from raylite.policies.errors import Error
from raylite.policies.quorum import Members
from raylite.policies.status import Verified


class Duties:
    """The duties of one reign, from its opening on."""

    def __init__(
        self, service: Service, registrar: Registrar, replicator: Replicator, members: Members
    ) -> None:
        """`members` are those that the registry started the primary with."""
        self._service = service
        self._restore_check: RestoreCheck | None = None
        self.replacing = Replacing(
            replicator, registrar, service.ask_once, members if service.is_guest else None
        )
        service.hold(Rejoining(replicator).run())
        service.hold(self.replacing.run())
        if not service.is_guest:
            service.hold(service.around.keep_spare(service.path("spare")))

    def start_restore_checks(self, verify: Callable[[], Awaitable[Verified]], directory: Path) -> None:
        """There is cold storage, which `verify` compares the database with. directory: the primary's."""
        self._restore_check = RestoreCheck(verify, directory / "drill", wall)
        self._service.hold(self._restore_check.run())

    async def verified(self, found: Verified) -> None:
        """Somebody has compared the database with cold storage; see `RestoreCheck`."""
        if self._restore_check is not None:
            with contextlib.suppress(Error):  # it cannot be noted: then it is done again soon
                await self._restore_check.passed(found)

    @property
    def verified_seconds(self) -> float | None:
        """See `ActorStatus`."""
        return self._restore_check.age_seconds if self._restore_check else None

    @property
    def problems(self) -> list[str]:
        """In words, "" for none."""
        return [self.replacing.problem, self._restore_check.problem if self._restore_check else ""]
