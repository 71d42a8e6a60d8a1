"""Keeps the followers running, makes them members of new databases, and sends them the registry's requests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Sequence

from raylite.actors.cold.fork import fork_base
from raylite.actors.cold.rebuild import rebuilt_base
from raylite.actors.core import messages as m
from raylite.actors.core.log_index import Base
from raylite.actors.machine import boottime
from raylite.actors.registry.ports import Cluster
from raylite.actors.registry.supervision import PROBE_SECONDS
from raylite.actors.stream.codec import Payload
from raylite.actors.stream.connection import Connection
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Error, Unreachable
from raylite.policies.lru import SqlCache
from raylite.policies.placement import choose_followers
from raylite.policies.quorum import Member, Members, is_quorum
from raylite.policies.regions import Regions
from raylite.policies.system import Node, Site

Clock = Callable[[], float]

_REMEMBERED_LOGS = 4096
"""New logs that are known to exist, so that a database's first wake need not create its log again."""


class Surveyor:
    """Keeps an actor running for each follower on a live node.

    When a node joins, the surveyor scans the disks of all nodes and starts the followers that it finds. A node that
    does not respond is scanned again later. With virtual regions there is only one node, and no scan.

    Attributes:
        sites: The current or last location of each follower.
        problems: The failures of the last check.
    """

    def __init__(
        self, cluster: Cluster, sites: Sequence[Site], virtual: Sequence[str], clock: Clock = boottime
    ) -> None:
        self.sites = tuple(sites)
        self.problems: tuple[str, ...] = ()
        self._cluster, self._virtual, self._clock = cluster, tuple(virtual), clock
        self._surveyed = {site.node for site in sites}
        self._unresponsive, self._retry_at = set[str](), 0.0
        self._too_few_since: float | None = None
        self._nodes: Sequence[Node] = ()

    async def look(self) -> None:
        """Check the nodes and start missing followers. Record a failure in `problems` instead of raising it."""
        try:
            await self._check_nodes()
        except Error as error:
            self.problems = (f"could not check the nodes and their followers: {error.summary}",)

    async def nodes(self, *, cached: bool = False) -> Sequence[Node]:
        """Return the live nodes. With `cached` they may be those of the last `look`, which saves a call to Ray."""
        if not (cached and self._nodes):
            self._nodes = await self._cluster.nodes()
        return self._nodes

    async def regions(self, *, cached: bool = False) -> tuple[str, ...]:
        """Return the regions that have nodes, or the virtual ones."""
        if self._virtual:
            return self._virtual
        return tuple(dict.fromkeys(node.region for node in await self.nodes(cached=cached)))

    async def present(self, *, cached: bool = False) -> tuple[Site, ...]:
        """Return the sites on live nodes."""
        alive = {node.id for node in await self.nodes(cached=cached)}
        return tuple(site for site in self.sites if site.node in alive)

    async def _check_nodes(self) -> None:
        alive = {node.id for node in await self.nodes()}
        there = [site for site in self.sites if site.node in alive]
        await self._cluster.start_followers(there)
        if self._virtual:
            return
        few = len(there) < limits.FOLLOWERS
        now = self._clock()
        self._too_few_since = (self._too_few_since or now) if few else None
        spare = self._too_few_since is not None and now - self._too_few_since >= limits.SPARE_SECONDS
        unseen = alive - self._surveyed
        if spare or unseen - self._unresponsive or (unseen and now >= self._retry_at):
            found = await self._cluster.survey(self.sites, spare=spare)
            self.sites, self.problems = found.sites, found.problems
            self._unresponsive, self._retry_at = {*found.silent}, self._clock() + limits.SPARE_SECONDS
            self._surveyed = alive - self._unresponsive
            if spare:
                self._too_few_since = None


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
        present = await self._surveyor.present(cached=True)
        silent: set[str] = set()
        while True:
            left = [site for site in present if site.follower not in silent]
            chosen = choose_followers(entry.database_id, left, entry.region, self._regions)
            members = await self._joined(entry, chosen)
            if len(members) == limits.FOLLOWERS:
                return Members(tuple(members))
            silent |= set(chosen) - {one.follower for one in members}
            present = await self._surveyor.present()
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
        """See `Registrar.substitute`. Followers close to the region `near` are preferred."""
        present = await self._surveyor.present()
        stay = [site for site in present if site.follower in beside]
        left = [site for site in present if site.follower not in {*beside, *without}]
        chosen = choose_followers(database_id, left, near, self._regions, 1, stay)
        return chosen[0] if chosen else ""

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
                self._found(one, m.Found(entry.database_id, one.incarnation, entry.members, base))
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
        """As `found`, unless that has succeeded recently and no member has failed to respond."""
        if self._founded.get(entry.database_id, None) != entry.members:
            await self.found(entry)

    async def _found(self, member: Member, message: m.Found) -> Member | None:
        with contextlib.suppress(Error):
            if isinstance(await self._followers.enlist(member.follower, message), m.Founded):
                return member
        self._founded.put(message.database, None)
        return None


def base_of(entry: DatabaseEntry, members: Members) -> Base | None:
    """Return where the log of a fork or a recovered database begins. Cold storage has the earlier entries."""
    if entry.rebuilt is not None:
        return rebuilt_base(entry.rebuilt, members)
    if entry.fork is None:
        return None
    place = fork_base(entry.database_id, Bookmark.parse(entry.fork.bookmark))
    return Base(place, members, (), entry.fork.time_us)


AskOnce = Callable[[str, Payload], Awaitable[object]]
"""Sends one request to the named actor and returns the response, or raises an `Error`."""


Dial = Callable[[str], Coroutine[object, object, Connection]]
"""Opens a connection to the named actor, or raises an `Error`."""


class FollowerCalls:
    """Sends requests to followers by name. `own` is the id of the catalogue's database."""

    def __init__(self, ask: AskOnce, dial: Dial, surveyor: Surveyor, own: str) -> None:
        self._ask, self._dial, self._surveyor, self._own = ask, dial, surveyor, own
        self._dials: dict[str, asyncio.Task[Connection]] = {}

    async def enlist(self, follower: str, message: m.Join | m.Found) -> object:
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

    async def ask(self, follower: str, message: m.Inspect | m.Drop | m.Check | m.Read) -> object:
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

    async def node_answers(self, node: str) -> bool:
        """Return whether any follower on a node responds. A node without followers counts as responsive."""
        there = [site.follower for site in self._surveyor.sites if site.node == node]
        return not there or bool(await self.responding(there))


def _close_dial(dial: asyncio.Task[Connection]) -> None:
    if not dial.done():
        dial.cancel()
    elif not dial.cancelled() and dial.exception() is None:
        dial.result().close()
