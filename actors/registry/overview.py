"""Reports which actors should run, and how many nodes the system can lose."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.catalogue.gate import CatalogueGate
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.followers.calls import FollowerClient
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.repair.audit import FollowerLogAudit, find_missing_logs, member_follower_names
from raylite.policies.placement.followers import (
    assign_follower_actors_to_nodes,
    choose_followers,
    layout_strength,
    strongest_layout,
    survival,
)
from raylite.policies.placement.location import sites_in
from raylite.policies.placement.storage_nodes import nodes_eligible_for_followers
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error, Unavailable, Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.regions import Regions
from raylite.protocol.replication import messages as m
from raylite.protocol.status import Survival, SystemOverview
from raylite.protocol.system import REGISTRY_ACTOR_NAME, FollowerLocation
from raylite.protocol.wording import count_with_noun
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.ports.registry import GetOverview
from raylite.runtime.stream.connection import Connection

MAX_DATABASES_PROBED_PER_OVERVIEW: Final = 100
"""Maximum number of databases whose followers are queried to build an overview, besides the dedicated databases.

For the other databases, the overview uses the results of `FollowerLogAudit`.
"""
_FIRST_LOG_AUDIT_WAIT_SECONDS: Final = 2.0
"""Time that an overview waits for a new registry's first audit of all databases' followers."""
_FAULT_TOLERANCE_VALID_SECONDS: Final = 30.0
"""Time for which the registry's status repeats what the last overview has found."""

ConnectToFollower = Callable[[str], Awaitable[Connection]]


class ClusterOverviewBuilder:
    """Builds the overview of the actors that should run and of how many nodes may be lost.

    The time that this takes does not depend on the number of databases. Each of `amendments` adds what another part of
    the registry knows.
    """

    def __init__(
        self,
        primary: CataloguePrimary,
        gate: CatalogueGate,
        databases: DatabaseEntryStore,
        node_monitor: FollowerNodeMonitor,
        hosts: HostPool,
        followers: FollowerClient,
        audit: FollowerLogAudit,
        amendments: Sequence[Callable[[SystemOverview], SystemOverview]],
    ) -> None:
        self._catalogue_primary = primary
        self._gate = gate
        self._databases = databases
        self._node_monitor = node_monitor
        self._hosts = hosts
        self._follower_client = followers
        self._log_audit = audit
        self._amendments = amendments
        self._to_probe: Sequence[DatabaseEntry] = ()
        self._database_count = 0
        self._region_sets: Sequence[tuple[str, ...]] = ()
        self._has_reported_unverified = False
        self._fault_tolerance: tuple[object, tuple[int, bool, str]] = None, (0, False, "")
        self._measured_at = 0.0

    def low_fault_tolerance_problem(self, obstacle: str) -> str:
        """Return a problem if the last overview found less fault tolerance than the nodes allow, or else "".

        `obstacle` says why the repair does not proceed, or is "".
        """
        _, _, shortfall = self._fault_tolerance[1]
        if not shortfall or boottime() - self._measured_at > _FAULT_TOLERANCE_VALID_SECONDS:
            return ""
        advice = (
            f"The repair is delayed: {obstacle}"
            if obstacle
            else "Wait for the automatic repair, or run `raylite rebalance`"
        )
        return f"{shortfall}. {advice}"

    @property
    def unverified_fault_tolerance_warning(self) -> str:
        """A warning that the reported fault tolerance is provisional, or "" if it is not.

        A new registry first checks which followers hold each database's log. With many databases that takes a
        while, and overviews meanwhile say that no node may be lost.
        """
        if self._has_reported_unverified and not self._log_audit.first_scan_done.is_set():
            return "the registry is still checking the databases' followers, and assumes that no node may be lost"
        return ""

    @handles(
        GetOverview, Needs.NOTHING
    )  # without the catalogue, the caller wants to know which actors are down
    async def get_overview(self, _: GetOverview) -> SystemOverview:
        if has_quorum := self._catalogue_primary.has_quorum():
            try:
                await self._gate.ensure(Needs.OPEN_CATALOGUE)
            except Unreachable:
                has_quorum = False
        overview = await self._build(has_quorum=has_quorum)
        for amend in self._amendments:
            overview = amend(overview)
        return overview

    async def _build(self, *, has_quorum: bool) -> SystemOverview:
        """Without a quorum of the catalogue, use the entries that were last read."""
        members, hosts = self._catalogue_primary.members, self._hosts.hosts_in_use
        present = await self._node_monitor.followers_on_live_nodes()
        catalogue = self._databases.catalogue
        awake = self._databases.awake_databases
        if has_quorum:
            with contextlib.suppress(Unavailable):
                self._to_probe, self._database_count = (
                    await catalogue.list_page("", MAX_DATABASES_PROBED_PER_OVERVIEW),
                    await catalogue.count_databases(),
                )
                self._region_sets = await catalogue.follower_region_sets()
        is_covered = self._database_count <= len(self._to_probe) or await wait_for_event(
            self._log_audit.first_scan_done, _FIRST_LOG_AUDIT_WAIT_SECONDS
        )
        dedicated = [awake.entries_by_name[name] for name in sorted(awake.databases_with_own_processes)]
        entries = [one for one in (*self._to_probe, *dedicated) if one.members is not None]
        running = {one.database_id: one.members for one in entries if one.members and not one.is_hibernating}
        audited = (
            self._log_audit.follower_sets_holding_logs
            if self._database_count > len(self._to_probe)
            else set[frozenset[str]]()
        )
        asleep = [one for one in entries if one.is_hibernating]
        found, missing, responding = await asyncio.gather(
            find_followers_holding_logs(
                self._follower_client.dial, running | {catalogue.database_id: members}
            ),
            find_missing_logs(self._follower_client.send_request, asleep),
            self._follower_client.find_responsive_followers(
                [site.follower for site in present] if audited else ()
            ),
        )
        holder_sets = {frozenset(names) for names in found.values()}
        for entry in asleep:
            lost = ((one, missing[one]) for one in member_follower_names(entry.members))
            holder_sets.add(
                frozenset(one for one, ids in lost if ids is not None and entry.database_id not in ids)
            )
        holder_sets |= {names.intersection(responding) for names in audited}
        if self._fault_tolerance[0] != (holder_sets, present, self._region_sets):
            self._fault_tolerance = (
                (holder_sets, present, self._region_sets),
                await asyncio.to_thread(_compute_fault_tolerance, holder_sets, present, self._region_sets),
            )
        tolerated, is_crowded, _ = self._fault_tolerance[1]
        self._measured_at = boottime()
        if not is_covered:
            tolerated = min(tolerated, 0)
            self._has_reported_unverified = True

        # A follower that was replaced everywhere, and whose node is gone, is not missed.
        named = {
            one.follower
            for some in (members, *(one.members for one in entries))
            if some
            for one in some.all_members
        }
        named = named.union((site.follower for site in present), *audited)
        actors = (
            REGISTRY_ACTOR_NAME,
            *(site.follower for site in self._node_monitor.follower_locations if site.follower in named),
            *hosts,
            *(actor for entry in dedicated for actor in entry.processes_by_actor.values()),
        )
        return SystemOverview(
            actors,
            tolerated,
            max(0, self._database_count - len(awake.entries_by_name)),
            is_crowded,
            awake.hosted_database_count,
            survival_by_durability=await self._survival_by_durability(),
        )

    async def _survival_by_durability(self) -> dict[str, Survival]:
        """Return what a new database would survive, counting the followers that its creation would start."""
        monitor = self._node_monitor
        available = await monitor.available_follower_locations(cached=True)
        nodes = nodes_eligible_for_followers(await monitor.live_nodes(cached=True))
        candidates: dict[str, Sequence[FollowerLocation]] = {"multi-region": available}
        for region in sorted(await monitor.regions(cached=True)):
            sites: Sequence[FollowerLocation] = sites_in(available, (region,))
            if len(sites) < limits.FOLLOWERS:
                sites = assign_follower_actors_to_nodes([one for one in nodes if one.region == region], {}, 0)
            candidates[f"region in {region}"] = sites
        chosen = {name: choose_followers("", sites, "", Regions()) for name, sites in candidates.items()}
        return {
            name: survival([site for site in sites if site.follower in chosen[name]])
            for name, sites in candidates.items()
        }


def _compute_fault_tolerance(
    holder_sets: Collection[frozenset[str]],
    present: Sequence[FollowerLocation],
    region_sets: Sequence[tuple[str, ...]],
) -> tuple[int, bool, str]:
    """Return how many nodes may fail, whether followers could be spread, and a message if the nodes allow more.

    Each of `holder_sets` names the followers that hold one database's log. `present` has the locations of
    the followers on live nodes. Followers that all lie in one of `region_sets` are assumed to be confined to it.
    """
    scopes = [*sorted((sites_in(present, regions) for regions in region_sets), key=len), [*present]]
    layouts = [({site.follower for site in one}, strongest_layout(one)) for one in scopes]
    choices = [(names, layout_strength(best), survival(best)) for names, best in layouts]
    tolerated: set[int] = set()
    shortfalls: set[tuple[int, int, int, str]] = set()
    is_crowded = False
    for names in holder_sets:
        _, strongest, attainable = next((one for one in choices if names <= one[0]), choices[-1])
        holders = [site for site in present if site.follower in names]
        strength, actual = layout_strength(holders), survival(holders)
        tolerated.add(actual.nodes)
        is_crowded |= len(holders) == limits.FOLLOWERS and strength.node_spread < strongest.node_spread
        losses = [("node", actual.nodes, attainable.nodes)]
        if strength < strongest:  # a stronger layout can survive fewer regions or zones
            losses += [
                ("region", actual.regions, attainable.regions),
                ("zone", actual.zones, attainable.zones),
            ]
        shortfalls.update(
            (order, has, allowed, noun) for order, (noun, has, allowed) in enumerate(losses) if has < allowed
        )
    messages = (
        f"some databases tolerate the loss of {count_with_noun(has, noun)}, but the nodes allow {allowed}"
        for _, has, allowed, noun in sorted(shortfalls)
    )
    return min(tolerated), is_crowded, next(messages, "")


async def find_followers_holding_logs(
    dial: ConnectToFollower, databases: Mapping[str, Members]
) -> Mapping[str, set[str]]:
    """Return, by database id, the responding followers that hold the database's log and are its members.

    `databases` has the catalogue's memberships, which only say whom to ask, because followers may have
    rejoined since. The most up-to-date log decides who is a member. A follower that has lost its disk or
    dropped the database is left out.
    """
    holder_sets: dict[str, dict[str, m.LogStatusReply]] = {database: {} for database in databases}
    followers = sorted({one.follower for members in databases.values() for one in members.current})

    async def inspect_follower(follower: str) -> None:
        with contextlib.suppress(Error, TimeoutError):
            asked = [
                database
                for database, members in databases.items()
                if _is_follower_current_member(members, follower)
            ]
            for found in await asyncio.wait_for(
                _fetch_follower_log_statuses(dial, follower, asked), limits.ACTOR_STATUS_TIMEOUT_SECONDS
            ):
                holder_sets[found.database_id][follower] = found

    await asyncio.gather(*(inspect_follower(one) for one in followers))
    return {database: _members_according_to_newest_log(found) for database, found in holder_sets.items()}


def _is_follower_current_member(members: Members, follower: str) -> bool:
    return any(one.follower == follower for one in members.current)


def _members_according_to_newest_log(found: Mapping[str, m.LogStatusReply]) -> set[str]:
    if not found:
        return set()
    newest = max(
        found.values(), key=lambda one: (one.last_entry_position.epoch, one.last_entry_position.sequence)
    ).members
    return {name for name, one in found.items() if Member(name, one.incarnation) in newest.all_members}


async def _fetch_follower_log_statuses(
    dial: ConnectToFollower, follower: str, databases: Sequence[str]
) -> list[m.LogStatusReply]:
    connection = await dial(follower)
    try:
        calls = (
            connection.call(m.LogStatusRequest(one), limits.ACTOR_CALL_TIMEOUT_SECONDS) for one in databases
        )
        answers = await asyncio.gather(*calls, return_exceptions=True)
        return [one for one in answers if isinstance(one, m.LogStatusReply)]
    finally:
        connection.close()
