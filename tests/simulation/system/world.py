"""Databases and programs in three regions, and the checks of the region campaign.

A failed check does not end a run, so that one fault cannot hide another. `World.finish` reports them all.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from random import Random

from tests.simulation.system.checker import CheckFailed
from tests.simulation.system.liveness import unexpected
from tests.simulation.system.ray_model import RaySystem, Topology
from tests.simulation.system.room import QUICKER
from tests.simulation.system.system import REGIONS
from tests.simulation.system.workload import Ledger, check, prepared
from tests.support.registry import all_entries

from raylite.client.admin.primaries import fetch_actor_statuses
from raylite.client.database import AsyncDatabase
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.config import Config
from raylite.protocol.errors import DatabaseExists, Error
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX, HostGroup
from raylite.protocol.operations import CreateDatabase
from raylite.protocol.quorum import majority
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    ROUTING_ACTOR_NAME,
    STANDBY_ACTOR_NAME,
    primary_actor_name,
    replica_actor_name,
)
from raylite.runtime.ports.registry import GetOverview

SERVES = "every database serves"
WAKES = "hibernating databases wake"
SURVIVES = "three regions survive the loss of one"
ISOLATED = "an isolated database is never hosted"
PLACES = "actors run in their regions"
STANDBY = "the standby is in another region"
REGISTRY = "the registry is near the head"
FOLLOWERS = "no region has a quorum"
REPORTS = "actors report their real regions"
SETTINGS = "no setting changes"
STATUS = "the status is clean"
IDLE = "the system becomes idle"
CRASHES = "no actor crashes without cause"

HIBERNATE_SECONDS = 7.0
USE_SECONDS = 4.0
"""Pause between a program's requests to one database. They keep the database and its replicas awake."""
START_SECONDS = (1.0, 3.0)
"""Time that a process takes to start, once the databases exist."""
ISOLATED_FAILOVER_SECONDS = 60.0
CONVERGENCE_SECONDS = 240.0
RATE_SECONDS = USE_SECONDS
MAX_RATE_RATIO = 1.5
"""The allowed growth of the idle rate of calls. Polls pause between calls, so a registry nearer the head makes more."""
_SETTINGS = "region", "placement", "durability", "replication", "replicas", "allowed_regions", "limits"
_LIMITS = {name: getattr(limits, name) for name in QUICKER} | {
    "SEGMENT_BYTES": QUICKER["SEGMENT_BYTES"],
    "LOG_COMPACTION_DELAY_SECONDS": 3.0,  # so that a new primary needs a file or the bucket
}


def options(topology: Topology) -> dict[str, object]:
    """Return the options of `play` for a world. Failures are handled with the default timers."""
    config = Config(placement="shared")
    return {
        "kind": RaySystem,
        "topology": topology,
        "config": config,
        "rest_seconds": HIBERNATE_SECONDS,
        "limits": _LIMITS,
    }


@dataclass(eq=False)
class Tenant:
    """A database, and what its programs know of it.

    Attributes:
        users: The regions whose programs use it. Without any, it hibernates.
        created: Its description after its creation.
    """

    name: str
    home: str
    placement: str = "auto"
    replication: str = "auto"
    users: Sequence[str] = REGIONS
    handles: dict[str, AsyncDatabase] = field(default_factory=dict)
    created: DatabaseInfo | None = None

    def __post_init__(self) -> None:
        self.ledger, self.primary = Ledger(self.name), primary_actor_name(self.name)


Promise = Callable[[Tenant, str], float | None]
"""Returns the seconds within which a database must serve a program in a region, or None if it need not."""


class World:
    """One program in each region, their databases, and the checks that have failed.

    Attributes:
        failures: The first message of each failed check, by the check's name.
        longest_pause: The longest time that a request with a promise has taken.
    """

    def __init__(self, system: RaySystem) -> None:
        self.system, self.chance = system, Random(f"programs {system.seed}")
        self.programs = {region: system.driver(f"program in {region}", region) for region in REGIONS}
        self.tenants: list[Tenant] = []
        self.failures: dict[str, str] = {}
        self.longest_pause = self._idle_rate = 0.0
        self._promise: Promise | None = None
        self._numbers = count(1)
        self._tasks: list[asyncio.Task[None]] = []
        self._creations: list[asyncio.Task[None]] = []

    def fail(self, name: str, message: str) -> None:
        if name not in self.failures:
            self.failures[name] = message
            self.system.note(f"FAILED: {name}: {message}")

    def finish(self, *only: str) -> None:
        """Raise `CheckFailed` if a check has failed, or one of those in `only`. A lost write always raises."""
        for task in self._tasks:
            if task.done():
                task.result()
        if crashes := [one for one in unexpected(self.system.crashes) if one.split(": ")[1] != "Unreadable"]:
            self.fail(CRASHES, crashes[0])
        if failed := [name for name in self.failures if name in only or not only]:
            others = (f" | {name}: {self.failures[name]}" for name in failed[1:])
            raise CheckFailed(failed[0], self.failures[failed[0]] + "".join(others))

    # What the simulator knows

    def node_of(self, actor: str) -> str:
        """Return the machine on which an actor or a guest runs, or ""."""
        found = self.system.find(actor)
        return found[0].node.name if found and found[0].up.is_set() else ""

    def region_of(self, actor: str) -> str:
        return self.system.network.regions.get(self.node_of(actor), "")

    def tenants_on(self, *nodes: str) -> list[Tenant]:
        """Return the databases whose primaries run on these machines."""
        return [one for one in self.tenants if self.node_of(one.primary) in nodes]

    @property
    def can_survive_a_region(self) -> bool:
        """Whether five followers can be chosen so that no region has a quorum."""
        per_region = Counter(node.region for node in self.system.journals.values())
        return (
            sum(min(one, majority(limits.FOLLOWERS) - 1) for one in per_region.values()) >= limits.FOLLOWERS
        )

    # Programs

    async def populate(self, tenants: Sequence[Tenant]) -> None:
        """Create databases and use them, until the system is idle and those without users hibernate."""
        async with asyncio.timeout(CONVERGENCE_SECONDS):
            await asyncio.gather(*map(self._create, tenants))
            self._tasks.append(asyncio.create_task(self._watch_isolation()))
            await asyncio.sleep(HIBERNATE_SECONDS)
            while not self.node_of(STANDBY_ACTOR_NAME) or self._awake_without_users():
                await asyncio.sleep(1.0)
        for one in tenants:
            if self.can_survive_a_region and not one.created.survives.regions:
                self.fail(SURVIVES, f"{one.name} survives {one.created.survives.summary}")
            elif not (one.created.survives.regions or one.created.warning):
                self.fail(SURVIVES, f"{one.name} survives {one.created.survives.summary}, without a warning")
        self._idle_rate = await self._rate_of_calls()
        self.system.start_seconds = START_SECONDS

    def create_soon(self, tenant: Tenant) -> None:
        """Create a database as soon as the system allows it. `expect_convergence` waits for that."""
        self._creations.append(asyncio.create_task(self._create(tenant)))

    async def _create(self, tenant: Tenant) -> None:
        program = self.programs[tenant.home]
        creation = CreateDatabase(tenant.name, tenant.home, tenant.replication, tenant.placement)

        async def create() -> None:
            with contextlib.suppress(DatabaseExists):
                await program.peers.registry.perform(creation, limits.ACTOR_CALL_TIMEOUT_SECONDS)
            tenant.created = await (await prepared(program, tenant.name)).info()

        async def connect(region: str) -> None:
            tenant.handles[region] = await self.programs[region].connect(tenant.name)
            if region in tenant.users:
                self._tasks.append(asyncio.create_task(self._keep_using(tenant, region)))

        await program.start(_retry(create))
        await asyncio.gather(*(self.programs[one].start(connect(one)) for one in REGIONS))
        await self.use(tenant, tenant.home)
        self.tenants.append(tenant)

    def use(self, tenant: Tenant, region: str) -> asyncio.Task[None]:
        """Write a row from a region, and read the table, however long that takes."""
        task = self.programs[region].start(self._use(tenant, region, writes=True))
        self._tasks.append(task)
        return task

    async def _keep_using(self, tenant: Tenant, region: str) -> None:
        """Read at a steady rate. While a promise holds, also write."""
        await asyncio.sleep(self.chance.uniform(0, 1))
        while True:
            writes = self._promise is not None and self.chance.random() < 1 / len(REGIONS)
            await self._use(tenant, region, writes=writes)
            await asyncio.sleep(USE_SECONDS)

    async def _use(self, tenant: Tenant, region: str, *, writes: bool) -> None:
        session, ledger, written = tenant.handles[region].with_session(), tenant.ledger, set[int]()

        async def write() -> None:
            number, earlier = next(self._numbers), {*ledger.acknowledged}
            try:
                await session.prepare("INSERT INTO t VALUES (?)").bind(number).run()
            except Error as error:
                (ledger.unknown if error.may_have_applied else ledger.refused).add(number)
                raise
            written.update(earlier, [number])
            ledger.acknowledged.add(number)

        async def read() -> None:
            ledger.check(
                [row[0] for row in await session.prepare("SELECT n FROM t").raw()], "a session", written
            )

        for request in (write, read) if writes else (read,):
            await self._keep_promise(tenant, region, request)

    async def _keep_promise(
        self, tenant: Tenant, region: str, request: Callable[[], Awaitable[None]]
    ) -> None:
        loop, errors = self.system.loop, ["no response"]
        began, seconds = loop.now, self._promise and self._promise(tenant, region)
        if not seconds:
            await _retry(request)
            return
        late = f"a {request.__name__} of {tenant.name} from {region} took over {seconds:g} s"
        name = SERVES if tenant.users else WAKES
        timer = loop.call_later(seconds, lambda: self.fail(name, f"{late} ({errors[-1]})"))
        await _retry(request, errors)
        timer.cancel()
        self.longest_pause = max(self.longest_pause, loop.now - began)

    # During a fault

    def promise(
        self,
        seconds: float,
        affected: Collection[str],
        *,
        has_head: bool = True,
        excused: Collection[Tenant] = (),
    ) -> None:
        """From now on, require service within `seconds`. Call this just before the fault.

        Args:
            affected: The machines and programs that the fault hits.
            has_head: Whether the other machines still reach the head.
            excused: The databases that need not serve.
        """
        displaced = [one for one in self.tenants_on(*affected) if one.placement == "isolated"]
        known = [*self.tenants]

        def promise(tenant: Tenant, region: str) -> float | None:
            if tenant in excused or tenant not in known or self.programs[region].process.node in affected:
                return None
            if tenant in displaced:
                return ISOLATED_FAILOVER_SECONDS if has_head else None
            return seconds

        self._promise = promise

    async def expect_service(self, at_least_seconds: float = 0.0) -> None:
        """Use each database from its regions. Wait until every promise is kept or broken, and at least so long."""

        async def use(tenant: Tenant, region: str) -> None:
            if not tenant.users:
                await asyncio.sleep(self.chance.choice((0.0, 1.0, 5.0)))
            task = self.use(tenant, region)
            if seconds := self._promise(tenant, region):
                await asyncio.wait([task], timeout=seconds + 1.0)

        uses = [asyncio.sleep(at_least_seconds)]
        for tenant in self.tenants:
            promised = [one for one in REGIONS if self._promise(tenant, one)]
            uses += [
                use(tenant, one)
                for one in tenant.users or self.chance.sample(promised, min(1, len(promised)))
            ]
        await asyncio.gather(*uses)

    async def _watch_isolation(self) -> None:
        isolated = [one.name for one in self.tenants if one.placement == "isolated"]
        names = {
            *map(primary_actor_name, isolated),
            *(replica_actor_name(one, there) for one in isolated for there in REGIONS),
        }
        while names:
            for name, (host, _) in self.system.guests.items():
                if name in names:
                    self.fail(ISOLATED, f"{name} runs in {host.name}")
            await asyncio.sleep(0.1)

    # After a fault

    async def expect_convergence(self, seconds: float = CONVERGENCE_SECONDS) -> None:
        """Check that the system returns to its state before the fault within `seconds`, and has lost no write."""
        loop, program = self.system.loop, self.programs[self.system.head.region]
        deadline = loop.now + seconds

        async def expect(find: Callable[[], Awaitable[dict[str, str]]]) -> None:
            while (
                found := await program.start(find())
            ).keys() - self.failures.keys() and loop.now < deadline:
                await asyncio.sleep(2.0)
            for name, message in found.items():
                self.fail(name, message)

        async def find_misplaced() -> dict[str, str]:
            return dict(self._misplaced_actors())

        await expect(find_misplaced)
        self._promise = None
        if self._creations and (await asyncio.wait(self._creations, timeout=seconds))[1]:
            self.fail(SERVES, "a database that was created during the fault does not serve")
        await expect(self._find_reported_problems)
        await expect(self._find_excess_calls)
        self.system.note("the system has converged" if not self.failures else "the checks have ended")

        audits = [program.start(_retry(lambda one=one: check(program, one.ledger))) for one in self.tenants]
        self._tasks += audits
        if (await asyncio.wait(audits, timeout=limits.ACTOR_START_TIMEOUT_SECONDS))[1]:
            self.fail(SERVES, "a database cannot be read after the fault")
        deadline = max(deadline, loop.now + HIBERNATE_SECONDS / 2)
        await expect(find_misplaced)  # the audits have woken every database

    def _awake_without_users(self) -> list[Tenant]:
        return [one for one in self.tenants if not one.users and self.node_of(one.primary)]

    def _misplaced_actors(self) -> Iterator[tuple[str, str]]:
        """Yield a check and a message for each actor that does not run where it should. This asks no actor."""
        actors, guests = self.system.actors, self.system.guests
        wanted = {
            name: HostGroup.of_host(name).region for name in actors if name.startswith(HOST_ACTOR_NAME_PREFIX)
        }
        for tenant in self.tenants:
            own = {tenant.primary: tenant.home} | {
                replica_actor_name(tenant.name, one): one for one in REGIONS
            }
            required = [tenant.primary] * bool(tenant.users)
            required += [
                replica_actor_name(tenant.name, one)
                for one in tenant.created.replicas
                if one in tenant.users and one != tenant.home
            ]
            for name, region in own.items():
                if name in actors or name in guests or name in required:
                    wanted[name] = region
                if name in (actors if tenant.placement == "auto" else guests):
                    yield PLACES, f"{name} is {'dedicated' if name in actors else 'hosted'}"
        for name, region in wanted.items():
            if self.region_of(name) != region:
                yield PLACES, f"{name} of {region} runs {self._describe_place(name)}"
        for name in (REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME, STANDBY_ACTOR_NAME, *self.system.journals):
            if self.system.nodes.get(self.node_of(name)) not in self.system.storage_nodes:
                yield PLACES, f"{name} runs {self._describe_place(name)}"
        if (region := self.region_of(STANDBY_ACTOR_NAME)) == self.region_of(REGISTRY_ACTOR_NAME):
            yield STANDBY, f"it and the registry run in {region}"
        head = self.system.head
        near_head = {node.region for node in self.system.storage_nodes if node is not head} & {head.region}
        if near_head - {self.region_of(REGISTRY_ACTOR_NAME)}:
            yield (
                REGISTRY,
                f"it runs {self._describe_place(REGISTRY_ACTOR_NAME)}, and the head in {head.region}",
            )

    def _describe_place(self, actor: str) -> str:
        return f"on {node} in {self.region_of(actor)}" if (node := self.node_of(actor)) else "nowhere"

    async def _find_reported_problems(self) -> dict[str, str]:
        """Ask what `raylite status` and `Database.info` ask, and compare that with what the simulator knows."""
        region, found = self.system.head.region, {}
        peers = self.programs[region].peers
        try:
            overview = await peers.registry.perform(GetOverview(), limits.ACTOR_CALL_TIMEOUT_SECONDS)
            statuses = await fetch_actor_statuses(overview.actors, peers.call)
            infos = await asyncio.gather(*(one.handles[region].info() for one in self.tenants))
            entries = await all_entries(peers.registry)
        except Error as error:
            return {STATUS: error.summary}
        if silent := {*overview.actors} - {one.actor for one in statuses}:
            found[STATUS] = f"{min(silent)} does not respond"
        members = {
            one.name: [member.follower for member in one.members.current] for one in entries if one.members
        }
        for status in (*statuses, *(one for info in infos for one in info.actors)):
            if status.problems:
                found[STATUS] = f"{status.actor}: {status.problems[0]}"
            if self.region_of(status.actor) not in ("", status.region):
                found[REPORTS] = (
                    f"{status.actor} reports {status.region}, and runs {self._describe_place(status.actor)}"
                )
            if status.members:
                members[status.actor] = status.members
        for name, followers in members.items():
            ((there, held),) = Counter(self.system.journals[one].region for one in followers).most_common(1)
            if held >= majority(limits.FOLLOWERS) and self.can_survive_a_region:
                found[FOLLOWERS] = f"{held} followers of {name} run in {there}"
        for tenant, info in zip(self.tenants, infos, strict=True):
            if self.can_survive_a_region and not info.survives.regions:
                found[SURVIVES] = f"{tenant.name} survives {info.survives.summary}"
            for name in _SETTINGS:
                if (before := getattr(tenant.created, name)) != (now := getattr(info, name)):
                    self.fail(SETTINGS, f"the {name} of {tenant.name} was {before}, and is {now}")
        return found

    async def _find_excess_calls(self) -> dict[str, str]:
        rate = await self._rate_of_calls()
        if rate > MAX_RATE_RATIO * self._idle_rate:
            return {
                IDLE: f"{rate:.0f} calls and messages a second, and {self._idle_rate:.0f} before the fault"
            }
        return {}

    async def _rate_of_calls(self) -> float:
        """Return the calls of actors, requests to the head and messages on connections in each second."""
        system = self.system
        before = system.calls.total() + system.network.messages
        await asyncio.sleep(RATE_SECONDS)
        rate = (system.calls.total() + system.network.messages - before) / RATE_SECONDS
        system.note(f"{rate:.0f} calls and messages a second")
        return rate


async def _retry(request: Callable[[], Awaitable[None]], errors: list[str] | None = None) -> None:
    while True:
        try:
            return await request()
        except Error as error:
            if errors is not None:
                errors.append(f"{type(error).__name__}: {error.summary}")
        await asyncio.sleep(0.25)
