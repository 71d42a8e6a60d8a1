"""Keeps the followers running, makes them members of new databases, and sends them the registry's requests."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence

import msgspec

from raylite.actors.cold.fork import fork_base
from raylite.actors.cold.rebuild import rebuilt_base
from raylite.actors.core import messages as m
from raylite.actors.core.log_index import LogBase
from raylite.actors.platform.machine import boottime
from raylite.actors.ports.cluster import Cluster
from raylite.actors.registry.supervision.supervisor import PROBE_SECONDS
from raylite.actors.stream.codec import Payload
from raylite.actors.stream.connection import Connection
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Error, Unreachable
from raylite.policies.lru import SqlCache
from raylite.policies.placement.followers import choose_followers
from raylite.policies.placement.storage_nodes import (
    FULL_GROWTH,
    NO_GROWTH,
    Growth,
    SurveyScope,
    serving_nodes,
    usable_nodes,
)
from raylite.policies.quorum import Member, Members, is_quorum
from raylite.policies.regions import Regions
from raylite.policies.system import Node, Site, Suitability

Clock = Callable[[], float]

_REMEMBERED_LOGS = 4096
"""Number of new logs that are remembered, so that a database's first wake need not bootstrap its log again."""


class _Retry(msgspec.Struct, frozen=True):
    """When a node whose scan failed is scanned again, and the pause that led to that time."""

    due: float
    seconds: float


class Surveyor:
    """Keeps an actor running for each follower on a live node, and takes more nodes when raylite needs them.

    The surveyor scans a node's disk once when the node joins, because the node may have brought a journal. It takes the
    node only for a reason that `storage_nodes.nodes_to_take` accepts. With virtual regions there is only one node, and
    no scan.

    Attributes:
        sites: The current or last location of each follower.
        retired: The followers that a drain has stopped, or is about to stop.
    """

    def __init__(
        self, cluster: Cluster, sites: Sequence[Site], virtual: Sequence[str], clock: Clock = boottime
    ) -> None:
        self.sites = tuple(sites)
        self.retired: set[str] = set()
        self._disk_problems: tuple[str, ...] = ()
        self._failure: tuple[str, ...] = ()
        self._cluster, self._virtual, self._clock = cluster, tuple(virtual), clock
        self._scanned = {site.node for site in sites}
        self._added_at: dict[str, float] = {}
        self._retries: dict[str, _Retry] = {}
        self._surveyed: dict[str, bool] | None = None
        self._too_few_since: float | None = None
        self._surveying = asyncio.Lock()
        self._live: dict[str, Node] = {}
        self._serving: Sequence[Node] = ()

    async def look(self) -> None:
        """Check the nodes and start missing followers. Record a failure in `problems` instead of raising it."""
        try:
            await self._check_nodes()
        except Error as error:
            self._failure = (f"could not check the nodes and their followers: {error.summary}",)
        else:
            self._failure = ()

    @property
    def problems(self) -> tuple[str, ...]:
        """The failure of the last `look`, or else the disks that the last survey could not use."""
        return self._failure or self._disk_problems

    async def live(self, *, cached: bool = False) -> Sequence[Node]:
        """Return all live nodes. With `cached` they may be those of the last `look`, which saves a call to Ray."""
        await self._refresh(cached=cached)
        return [*self._live.values()]

    async def nodes(self, *, cached: bool = False) -> Sequence[Node]:
        """Return the nodes on which actors start. See `storage_nodes.serving_nodes`."""
        await self._refresh(cached=cached)
        return self._serving

    @property
    def has_surveyed(self) -> bool:
        """Whether `sites` is current. A registry restarts with the sites that its first process was given."""
        return bool(self._virtual) or self._surveyed is not None

    @property
    def draining(self) -> frozenset[str]:
        """The ids of the nodes that were draining at the last refresh. Empty if raylite has no other node to go to."""
        if all(node.draining for node in self._serving):
            return frozenset()
        return frozenset(node.id for node in self._live.values() if node.draining)

    async def regions(self, *, cached: bool = False) -> tuple[str, ...]:
        """Return the regions in which raylite has nodes, or the virtual ones."""
        if self._virtual:
            return self._virtual
        return tuple(dict.fromkeys(node.region for node in await self.nodes(cached=cached)))

    async def present(self, *, cached: bool = False) -> tuple[Site, ...]:
        """Return the sites on live nodes, without the retired followers."""
        await self._refresh(cached=cached)
        return tuple(
            msgspec.structs.replace(site, suitability=self._live[site.node].suitability)
            for site in self.sites
            if site.node in self._live and site.follower not in self.retired
        )

    async def available(self, *, cached: bool = False) -> tuple[Site, ...]:
        """Return the present sites that may become members of a database: those that are not being drained."""
        present = await self.present(cached=cached)
        draining = self.draining
        return tuple(site for site in present if site.node not in draining)

    async def take_nodes(self) -> list[str]:
        """Take all the nodes that fault tolerance and the regions can use. Return the new followers, or raise."""
        before = {site.follower for site in await self.present()}
        await self._grow(FULL_GROWTH)
        return [site.follower for site in await self.available() if site.follower not in before]

    async def add_node(self) -> None:
        """Take one more node if there is one, so that its follower can replace another. Raises an `Error`."""
        if self._unused():
            held = {site.node for site in self.sites if site.node in self._live}
            count = sum(self._live[node].suitability < Suitability.EXCLUDED for node in held)
            await self._grow(Growth(count=count + 1))

    async def cover(self, regions: Collection[str]) -> None:
        """Take a node in each of these regions in which raylite has none, if it can. Never raises."""
        with contextlib.suppress(Error):  # the caller then uses the nearest region
            if missing := {*regions} - {"", *await self.regions(cached=True)}:
                await self._refresh(cached=False)
                if any(node.region in missing for node in self._unused()):
                    await self._grow(Growth(regions=tuple(sorted(missing))))

    def is_new(self, follower: str) -> bool:
        """Return whether a survey found or added this follower so recently that it may still be starting."""
        return self._clock() - self._added_at.get(follower, -math.inf) < limits.START_SECONDS

    def _unused(self) -> list[Node]:
        held = {site.node for site in self.sites}
        return [node for node in usable_nodes([*self._live.values()]) if node.id not in held]

    async def _refresh(self, *, cached: bool) -> None:
        if not (cached and self._live):
            self._live = {node.id: node for node in await self._cluster.nodes()}
            self._choose_serving()

    def _choose_serving(self) -> None:
        live = [*self._live.values()]
        self._serving = serving_nodes(live, {site.node for site in self.sites}) or live

    async def _grow(self, growth: Growth) -> None:
        if not self._virtual:
            async with self._surveying:
                await self._survey(growth, spare=False)

    async def _check_nodes(self) -> None:
        async with self._surveying:
            available = await self.available()
            await self._cluster.start_followers(available)
            if self._virtual:
                return
            now, few = self._clock(), len(available) < limits.FOLLOWERS
            self._too_few_since = (self._too_few_since or now) if few else None
            is_overdue = self._too_few_since is not None and now - self._too_few_since >= limits.SPARE_SECONDS
            if is_overdue or self._surveyed != self._held_states() or self._unscanned(now):
                await self._survey(NO_GROWTH, spare=is_overdue)

    def _held_states(self) -> dict[str, bool]:
        """Return whether each live node with a follower is being drained."""
        draining = self.draining
        return {site.node: site.node in draining for site in self.sites if site.node in self._live}

    def _unscanned(self, now: float) -> list[str]:
        """Return the nodes that are new, or are due another attempt."""
        waiting = {node for node, retry in self._retries.items() if now < retry.due}
        unscanned = (node for node in self._live.values() if node.id not in self._scanned)
        return [node.id for node in unscanned if not node.draining and node.id not in waiting]

    async def _survey(self, growth: Growth, *, spare: bool) -> None:
        live, before = self._live, self._held_states()
        if any(before.values()) and before != self._surveyed:
            # A dead node may return with its journal, but a draining one will not.
            spare |= len(await self.available(cached=True)) < limits.FOLLOWERS
        new = self._unscanned(math.inf if spare or growth.full else self._clock())
        skipped = tuple(node for node in self._retries if node not in new)
        found = await self._cluster.survey(
            self.sites, spare=spare, scope=SurveyScope(growth, tuple(new), skipped)
        )
        self._added_at |= {site.follower: self._clock() for site in found.sites if site not in self.sites}
        self.sites, self._disk_problems = found.sites, found.problems
        self._choose_serving()
        # A node that was lost or drained during the survey causes another one.
        self._surveyed = dict.fromkeys(self._held_states(), False) | before
        if spare:
            self._too_few_since = None
        self._scanned = {node for node in (*self._scanned, *new) if node in live and node not in found.silent}
        self._retries = {
            node: retry for node, retry in self._retries.items() if node in live and node not in self._scanned
        }
        for node in found.silent:
            # Attempts on a node that raylite may not need become rare, so that the autoscaler can remove the node.
            is_needed = node in before or (node in live and live[node].storage)
            last = self._retries.get(node)
            seconds = limits.SPARE_SECONDS if is_needed or last is None else 2 * last.seconds
            self._retries[node] = _Retry(self._clock() + seconds, seconds)


class Enlistment:
    """Bootstraps a database's log: followers first join the database, and then create the log.

    Both steps are idempotent.
    """

    def __init__(self, followers: FollowerCalls, surveyor: Surveyor, regions: Regions) -> None:
        self._followers, self._surveyor, self._regions = followers, surveyor, regions
        self._pending: set[asyncio.Task[Member | None]] = set()
        self._founded: SqlCache[Members | None] = SqlCache(_REMEMBERED_LOGS)

    async def join(self, entry: DatabaseEntry) -> Members:
        """Choose five followers and have them join. An unresponsive follower is replaced by another.

        Raises:
            Unreachable: Fewer than five followers can join.
        """
        present = await self._surveyor.available(cached=True)
        silent: set[str] = set()
        while True:
            left = [site for site in present if site.follower not in silent]
            chosen = choose_followers(entry.database_id, left, entry.region, self._regions)
            members = await self._joined(entry, chosen)
            if len(members) == limits.FOLLOWERS:
                return Members(tuple(members))
            silent |= set(chosen) - {one.follower for one in members}
            if self._surveyor.draining:
                await self._surveyor.look()  # it starts the followers that replace the draining ones
            present = await self._surveyor.available()
            usable = sum(site.follower not in silent for site in present)
            if usable < limits.FOLLOWERS:
                raise Unreachable(
                    f"the followers of database {entry.name!r}",
                    f"a new or recovered database needs {limits.FOLLOWERS} followers that respond and have free "
                    f"disk space, but raylite found only {usable}",
                    "Run `raylite status` to find followers that are down or have a full disk, then try again.",
                )

    async def _joined(self, entry: DatabaseEntry, chosen: Sequence[str]) -> list[Member]:
        former = {one.follower: one.incarnation for one in entry.rebuilt.former} if entry.rebuilt else {}
        joins = {one: m.Join(entry.database_id, former.get(one, "")) for one in chosen}
        asked = (self._followers.enlist(*one) for one in joins.items())
        answers = await asyncio.gather(*asked, return_exceptions=True)
        joined = zip(chosen, answers, strict=True)
        return [Member(one, answer.incarnation) for one, answer in joined if isinstance(answer, m.Joined)]

    async def substitute(
        self, database_id: str, near: str, beside: Sequence[str], without: Sequence[str]
    ) -> str:
        """Choose a follower to replace a member, preferably close to the region `near`. See `Registrar.substitute`.

        If every follower is a member already, raylite takes another node.
        """
        excluded = {*beside, *without}
        if all(site.follower in excluded for site in await self._surveyor.available()):
            await self._surveyor.add_node()
        stay = [site for site in await self._surveyor.present(cached=True) if site.follower in beside]
        left = [site for site in await self._surveyor.available(cached=True) if site.follower not in excluded]
        chosen = choose_followers(database_id, left, near, self._regions, 1, stay)
        if not chosen:
            return ""
        # The primary would pass over a follower that is still starting, and raylite would then take yet another node.
        while self._surveyor.is_new(chosen[0]) and not await self._followers.responding(chosen):  # noqa: ASYNC110
            await asyncio.sleep(limits.RETRY_SECONDS)
        return chosen[0]

    async def found(self, entry: DatabaseEntry) -> None:
        """Create the log on the members, and return once a quorum has it.

        The request to a slow member continues in the background. A member that never gets it is asked again when the
        primary is reported missing. The log itself also tells that member who the members are.

        Raises:
            Unreachable: No quorum has created the log.
        """
        assert entry.members is not None, "members are written before the log is founded"
        everyone, base = entry.members.current, base_of(entry, entry.members)
        left = {
            asyncio.create_task(
                self._found(one, m.Bootstrap(entry.database_id, one.incarnation, entry.members, base))
            )
            for one in everyone
        }
        founded: list[Member] = []
        while left and not is_quorum(entry.members, founded):
            done, left = await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
            founded += [member for one in done if (member := one.result()) is not None]
        self._pending |= left
        for one in left:
            one.add_done_callback(self._pending.discard)
        if not is_quorum(entry.members, founded):
            raise Unreachable(
                f"the followers of database {entry.name!r}",
                f"only {len(founded)} of {len(everyone)} respond and hold the log, which is not a quorum",
                "Run `raylite status` to find the missing followers, and try again when they are back.",
            )
        if len(founded) + len(left) == len(everyone):
            self._founded.put(entry.database_id, entry.members)

    async def found_once(self, entry: DatabaseEntry) -> None:
        """Bootstrap a database's log, unless that has succeeded recently and no member has failed to respond."""
        if self._founded.get(entry.database_id, None) != entry.members:
            await self.found(entry)

    async def _found(self, member: Member, message: m.Bootstrap) -> Member | None:
        with contextlib.suppress(Error):
            if isinstance(await self._followers.enlist(member.follower, message), m.Bootstrapped):
                return member
        self._founded.put(message.database, None)
        return None


def base_of(entry: DatabaseEntry, members: Members) -> LogBase | None:
    """Return where the log of a fork or a recovered database begins. Cold storage has the earlier entries."""
    if entry.rebuilt is not None:
        return rebuilt_base(entry.rebuilt, members)
    if entry.fork is None:
        return None
    position = fork_base(entry.database_id, Bookmark.parse(entry.fork.bookmark))
    return LogBase(position, members, (), entry.fork.time_us)


AskOnce = Callable[[str, Payload], Awaitable[object]]
"""Sends one request to the named actor and returns the response, or raises an `Error`."""


Dial = Callable[[str], Coroutine[object, object, Connection]]
"""Opens a connection to the named actor, or raises an `Error`."""


class FollowerCalls:
    """Sends requests to followers by name. `own` is the id of the catalogue's database."""

    def __init__(self, ask: AskOnce, dial: Dial, surveyor: Surveyor, own: str) -> None:
        self._ask, self._dial, self._surveyor, self._own = ask, dial, surveyor, own
        self._dials: dict[str, asyncio.Task[Connection]] = {}

    async def enlist(self, follower: str, message: m.Join | m.Bootstrap) -> object:
        """Send a request over a connection that many databases share. Return the response, or raise an `Error`.

        Both requests are idempotent, so they are retried on a new connection if the shared one fails or times out.
        """
        kept = self._dials.get(follower)
        if kept is not None:
            try:
                return await (await asyncio.shield(kept)).call(message, limits.CONNECT_SECONDS)
            except Error:
                if self._dials.get(follower) is kept:
                    _close_dial(self._dials.pop(follower))
        if follower not in self._dials:
            self._dials[follower] = asyncio.create_task(self._dial(follower))
        return await (await asyncio.shield(self._dials[follower])).call(message, limits.CALL_SECONDS)

    def close(self) -> None:
        """Close the shared connections."""
        for dial in self._dials.values():
            _close_dial(dial)

    async def ask(self, follower: str, message: m.Inspect | m.Drop | m.CheckLogs | m.Read) -> object:
        """Send a request and return the response, or raise an `Error`."""
        return await self._ask(follower, message)

    async def inspect(self, database_id: str, member: Member) -> object:
        """Return the state of a database's log on one member, or raise an `Error`."""
        return await self.ask(member.follower, m.Inspect(database_id))

    async def responding(self, followers: Sequence[str]) -> list[str]:
        """Return those of the followers that respond to a probe."""
        probes = (asyncio.wait_for(self.ask(one, m.Inspect(self._own)), PROBE_SECONDS) for one in followers)
        answers = await asyncio.gather(*probes, return_exceptions=True)
        return [
            one
            for one, answer in zip(followers, answers, strict=True)
            if not isinstance(answer, BaseException)
        ]


def _close_dial(dial: asyncio.Task[Connection]) -> None:
    if not dial.done():
        dial.cancel()
    elif not dial.cancelled() and dial.exception() is None:
        dial.result().close()
