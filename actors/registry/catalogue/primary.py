"""The primary of the catalogue's database, and the methods of the registry actor that go to it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import msgspec

from raylite.actors.platform.machine import boottime
from raylite.actors.primary.primary import Primary
from raylite.actors.service.metrics import Metric
from raylite.actors.service.registry_client import Registrar
from raylite.actors.service.service import Surroundings
from raylite.actors.stream.hello import Endpoint
from raylite.policies.config import Config
from raylite.policies.query import Answer, Failure, Query
from raylite.policies.quorum import Members
from raylite.policies.status import ActorStatus, CopyCheck, Tally, UnderWay
from raylite.policies.system import REGISTRY, PrimaryConfig, Settings


class CataloguePrimary(Primary):
    """A primary that runs under the registry's name and never hibernates.

    Args:
        config: The catalogue's configuration.
        settings: The system's settings.
        around: The cluster.
        registrar: The registry, which this primary calls directly.
        opened: Called when queries can run.
        problems: Returns the registry's own problems, which appear in the status.
    """

    def __init__(
        self,
        config: PrimaryConfig,
        settings: Settings,
        around: Surroundings,
        registrar: Registrar,
        opened: Callable[[], Awaitable[None]],
        problems: Callable[[], Sequence[str]],
    ) -> None:
        # The limits on users' queries do not apply. The lease must match the followers', and the heap is per process.
        given = settings.config
        own = Config(
            lease_seconds=given.lease_seconds,
            sqlite_heap_bytes=given.sqlite_heap_bytes,
            actor_ports=given.actor_ports,
        )
        super().__init__(config, msgspec.structs.replace(settings, config=own), around)
        self._registry, self._opened, self._registry_problems = registrar, opened, problems

    def _actor_name(self) -> str:
        return REGISTRY

    def registrar(self) -> Registrar:
        """Return the registry itself, which this primary calls without Ray."""
        return self._registry

    async def on_open(self) -> None:
        """Let the registry open the catalogue, now that queries can run."""
        await self._opened()

    async def status(self) -> ActorStatus:
        """Return the primary's status with the registry's problems."""
        found = await super().status()
        return msgspec.structs.replace(found, problems=(*found.problems, *self._registry_problems()))

    async def execute(self, query: Query) -> Answer | Failure:
        """Run a query of the registry."""
        return await self._query(query)

    @property
    def epoch(self) -> int:
        """The primary's epoch, or 0."""
        return self._epoch()

    @property
    def members(self) -> Members:
        """The catalogue's members, as far as they are known."""
        return self.replicator.core.members if self.replicator else self.config.members

    def time_us(self) -> int:
        """Return the time by the clocks of most followers, as Unix time in microseconds."""
        return self._time_us()

    def has_quorum(self) -> bool:
        """Return False if it is known that too few followers respond."""
        leader = self._leader()
        return leader is None or leader.voters.has_quorum(boottime())

    async def has_foreign_archive(self) -> bool:
        """Return whether cold storage holds another history of the catalogue."""
        return self.archiving is not None and await self.archiving.foreign_entry() is not None


class PrimaryMethods:
    """The methods that tools call on every primary. The registry forwards them to the catalogue's."""

    primary: CataloguePrimary

    def __repr__(self) -> str:
        return repr(self.primary)

    async def up(self) -> None:
        """See `Primary.up`."""
        await self.primary.up()

    async def endpoint(self) -> Endpoint:
        """See `Primary.endpoint`."""
        return await self.primary.endpoint()

    async def ask(self, encoded: bytes) -> bytes:
        """See `Primary.ask`."""
        return await self.primary.ask(encoded)

    async def leave(self) -> None:
        """See `Primary.leave`."""
        await self.primary.leave()

    async def status(self) -> ActorStatus:
        """See `Primary.status`."""
        return await self.primary.status()

    async def metrics(self) -> list[Metric]:
        """See `Primary.metrics`."""
        return await self.primary.metrics()

    async def insights(self) -> dict[str, Tally]:
        """See `Primary.insights`."""
        return await self.primary.insights()

    async def queries(self) -> list[UnderWay]:
        """See `Primary.queries`."""
        return await self.primary.queries()

    async def cancel(self, number: int) -> None:
        """See `Primary.cancel`."""
        await self.primary.cancel(number)

    async def check(self) -> CopyCheck:
        """See `Primary.check`."""
        return await self.primary.check()

    async def flush(self) -> None:
        """See `Primary.flush`."""
        await self.primary.flush()

    async def settle(self, database_id: str, idle_seconds: float, trims: bool) -> Members | None:
        """See `Primary.settle`."""
        return await self.primary.settle(database_id, idle_seconds, trims)

    async def replace_follower(self, follower: str, other: str = "") -> str:
        """See `Primary.replace_follower`."""
        return await self.primary.replace_follower(follower, other)

    async def resolve_followers(self, others: Sequence[str]) -> list[str]:
        """See `Primary.resolve_followers`."""
        return await self.primary.resolve_followers(others)

    async def resolve_cold_storage(self, take: bool) -> list[str]:
        """See `Primary.resolve_cold_storage`."""
        return await self.primary.resolve_cold_storage(take)
