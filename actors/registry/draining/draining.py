"""Takes raylite off the nodes that Ray or an operator drains (docs/operations/draining.md).

A drain has no state of its own. Ray stores which nodes drain, and each check derives the remaining work from the
catalogue and from the actors' locations. A new registry therefore continues a drain, and an actor that restarts
on a drained node is moved again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec

from raylite.actors.platform import log
from raylite.actors.platform.machine import boottime
from raylite.actors.ports.cluster import Cluster
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.draining.evacuation import NodeEvacuator
from raylite.actors.registry.draining.retirement import FollowerRetirement
from raylite.actors.registry.followers.surveyor import NodeSurveyor
from raylite.actors.registry.repair.audit import FollowerAudit
from raylite.policies import limits
from raylite.policies.errors import DrainIncomplete, Error, NotAllowed
from raylite.policies.placement.draining import has_other_node
from raylite.policies.status import DrainStatus, Overview
from raylite.policies.system import REGISTRY, ROUTING, FollowerSite, Node, Settings

_NO_OTHER_NODE = "there is no other node that raylite may use"


class DrainCoordinator:
    """Watches for draining nodes, and directs their `NodeEvacuator` and the `FollowerRetirement` of their followers.

    Args:
        survey_soon: Has the surveyor check the nodes, so that it starts the followers that are now missing.
    """

    def __init__(
        self,
        primary: CataloguePrimary,
        surveyor: NodeSurveyor,
        evacuation: NodeEvacuator,
        retirement: FollowerRetirement,
        audit: FollowerAudit,
        cluster: Cluster,
        settings: Settings,
        survey_soon: Callable[[], None],
    ) -> None:
        self._primary, self._surveyor, self._evacuator = primary, surveyor, evacuation
        self._retirement, self._audit, self._cluster = retirement, audit, cluster
        self._settings, self._request_survey = settings, survey_soon
        self._statuses: dict[str, DrainStatus] = {}
        self._draining_at_last_check: Mapping[str, bool] = {}
        self._next_recheck_at = 0.0
        self._check_lock, self._wakeup = asyncio.Lock(), asyncio.Event()

    async def run(self) -> None:
        """Check for drains until cancelled."""
        self._primary.spawn(self._retirement.run(self._evacuator.no_critical_moves))
        while True:
            self._wakeup.clear()
            with contextlib.suppress(Error):  # the next check tries again
                await self._check()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.DRAIN_CHECK_SECONDS):
                    await self._wakeup.wait()

    async def request(self, node: str) -> DrainStatus:
        """Start to drain a node, and return the progress. See `Registry.drain`."""
        async with self._check_lock:  # two requests must not each count on the other's node
            if node not in await self._cluster.draining():
                if not self._has_other_node(await self._surveyor.live_nodes(), (node,)):
                    raise NotAllowed(
                        f"draining node {node[:8]}",
                        f"Nothing was changed, because {_NO_OTHER_NODE}. Add a node first, or stop raylite "
                        "with `raylite down`. See docs/operations/draining.md.",
                    )
                await self._cluster.request_drain(node, True)
        if (status := await self.status(node)) is None:
            raise DrainIncomplete(node[:8], "the drain was undone")
        return status

    async def undo(self, node: str) -> None:
        """Undo the drain of a node. See `Registry.undrain`."""
        async with self._check_lock:
            if (await self._cluster.draining()).get(node):
                raise NotAllowed(
                    f"undoing the drain of node {node[:8]}",
                    "Ray is draining that node and will stop it. Ray cannot withdraw a drain notice.",
                )
            await self._cluster.request_drain(node, False)
        await self._check()

    async def status(self, node: str) -> DrainStatus | None:
        """Return the progress of a node's drain, or None. See `Registry.drain_status`."""
        await self._check()
        if node in self._statuses:
            return self._statuses[node]
        is_in_use = any(one.id == node and not one.draining for one in await self._surveyor.live_nodes())
        return None if is_in_use else DrainStatus(node)

    def add_to_overview(self, overview: Overview) -> Overview:
        """Return the overview with the drains' progress added, and without the followers that drains have stopped."""
        actors = tuple(one for one in overview.actors if one not in self._surveyor.retired_followers)
        return msgspec.structs.replace(overview, actors=actors, drains=tuple(self._statuses.values()))

    def _has_other_node(self, nodes: Sequence[Node], leaving: Collection[str]) -> bool:
        held = {site.node for site in self._surveyor.sites}
        return not self._settings.virtual and has_other_node(nodes, held, leaving)

    async def _check(self) -> None:
        async with self._check_lock:
            draining = await self._cluster.draining()
            are_all_done = all(one.done for one in self._statuses.values())
            if (
                draining == self._draining_at_last_check
                and are_all_done
                and (not draining or boottime() < self._next_recheck_at)
            ):
                return
            await self._advance_drains(draining)
            if draining != self._draining_at_last_check:
                self._request_survey()
            self._draining_at_last_check, self._next_recheck_at = (
                draining,
                boottime() + limits.DRAINED_CHECK_SECONDS,
            )

    async def _advance_drains(self, draining: Mapping[str, bool]) -> None:
        """Update the status of each draining node, and start the next actor moves and follower replacements."""
        nodes, sites = await self._surveyor.live_nodes(), self._surveyor.sites
        alive, can_leave = {node.id for node in nodes}, self._has_other_node(nodes, draining)
        actors = await self._find_actors_on_nodes(alive.intersection(draining), sites)
        statuses: dict[str, DrainStatus] = {}
        for node, by_ray in draining.items():
            own = [site for site in sites if site.node == node]
            there = tuple(actor for actor, where in actors.items() if where == node)
            if own or there or not by_ray:  # the autoscaler also drains nodes that raylite has never used
                status = await self._check_node(DrainStatus(node, by_ray, there), own, is_alive=node in alive)
                statuses[node] = msgspec.structs.replace(
                    status, problem=self._describe_problem(status, can_leave)
                )

        unfinished = [one for one in statuses.values() if not one.done]
        # A node that raylite cannot leave may end at any moment, so the uploads are repeated.
        if any(one.node not in self._statuses or (one.by_ray and not can_leave) for one in unfinished):
            self._evacuator.upload()
        self._log_changes(statuses)
        done = {node for node, status in statuses.items() if status.done}
        self._surveyor.retired_followers = {site.follower for site in sites if site.node in done}
        self._statuses = {node: one for node, one in statuses.items() if node in alive or node not in done}

        # A follower shows that a node works. Without one, Ray could start a moved actor where it was.
        has_target = can_leave and any(site.node in alive and site.node not in draining for site in sites)
        followers = {site.follower for site in sites}
        movable = {actor: node for actor, node in actors.items() if has_target and actor not in followers}
        self._evacuator.start_next_moves(movable, self._wakeup.set)
        members_on = {one.node for one in unfinished if one.databases and can_leave}
        self._retirement.replace([site.follower for site in sites if site.node in members_on])
        for node in sorted(done - alive):
            await self._cluster.request_drain(node, False)

    async def _check_node(
        self, found: DrainStatus, sites: Sequence[FollowerSite], *, is_alive: bool
    ) -> DrainStatus:
        """Return a draining node's status, with the number of databases that still use the node's followers.

        Stop those followers if no database uses them and no other actor is left on the node.
        """
        followers, running = [site.follower for site in sites], {*found.actors}
        if found.by_ray and not self._draining_at_last_check.get(
            found.node
        ):  # Ray forgets the notice when the node ends
            await self._cluster.request_drain(found.node, True)
        databases = await self._retirement.remaining(followers)
        if databases and is_alive and not found.by_ray and not running.issuperset(followers):
            await self._cluster.start_followers(sites)  # a new database chose them just before the drain
        if databases or not self._surveyor.has_surveyed or not running.issubset(followers):
            return msgspec.structs.replace(found, databases=databases)
        await self._stop_followers(followers, found.actors)
        return msgspec.structs.replace(found, actors=())

    def _describe_problem(self, status: DrainStatus, can_leave: bool) -> str:
        if not self._surveyor.has_surveyed:
            return "the registry is still looking for followers"
        if not status.done and not can_leave:
            return _NO_OTHER_NODE
        problems = [self._evacuator.problems.get(actor, "") for actor in status.actors]
        return next(filter(None, problems), self._retirement.problem if status.databases else "")

    async def _find_actors_on_nodes(
        self, nodes: Collection[str], sites: Sequence[FollowerSite]
    ) -> dict[str, str]:
        """Return the node of each actor that runs on one of these nodes."""
        if not nodes:
            return {}
        names = [ROUTING, REGISTRY, *(site.follower for site in sites if site.node in nodes)]
        for listing in (self._cluster.hosts, self._cluster.copies, self._cluster.gateways):
            names += await listing()
        found = {name: (await self._cluster.whereabouts(name)).node for name in names}
        return {name: node for name, node in found.items() if node in nodes}

    async def _stop_followers(self, followers: Collection[str], running: Collection[str]) -> None:
        """Stop followers that are members of no database. Their journals stay on the node's disk."""
        if running:
            await self._cluster.note_registry_members(self._primary.members)
        self._surveyor.retired_followers.update(followers)
        self._audit.forget_followers(followers)
        for follower in running:
            await self._cluster.kill(follower)

    def _log_changes(self, statuses: Mapping[str, DrainStatus]) -> None:
        for node, status in statuses.items():
            before = self._statuses.get(node)
            if before is None or before.done != status.done:
                log.write_event(log.Event("state", f"node {node[:8]} is {status.summary}"))
