"""Takes raylite off the nodes that Ray or an operator drains (docs/operations/draining.md).

A drain has no state of its own. Ray stores which nodes drain, and each check derives the remaining work from the
catalogue and from the actors' locations. A new registry therefore continues a drain, and an actor that Ray restarts
on a drained node is moved again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec

from raylite.actors import log
from raylite.actors.machine import boottime
from raylite.actors.registry.audit import FollowerAudit
from raylite.actors.registry.catalogue_primary import CataloguePrimary
from raylite.actors.registry.evacuation import Evacuation
from raylite.actors.registry.followers import Surveyor
from raylite.actors.registry.ports import Cluster
from raylite.actors.registry.retirement import Retirement
from raylite.policies import limits
from raylite.policies.draining import DrainStatus, has_other_node
from raylite.policies.errors import Error, NotAllowed
from raylite.policies.status import Overview
from raylite.policies.system import REGISTRY, ROUTING, Settings, Site

_NO_OTHER_NODE = "there is no other node that raylite may use"


class Drains:
    """Watches for draining nodes, and directs their `Evacuation` and the `Retirement` of their followers.

    Args:
        survey_soon: Has the surveyor check the nodes, so that it starts the followers that are now missing.
    """

    def __init__(
        self,
        primary: CataloguePrimary,
        surveyor: Surveyor,
        evacuation: Evacuation,
        retirement: Retirement,
        audit: FollowerAudit,
        cluster: Cluster,
        settings: Settings,
        survey_soon: Callable[[], None],
    ) -> None:
        self._primary, self._surveyor, self._evacuation = primary, surveyor, evacuation
        self._retirement, self._audit, self._cluster = retirement, audit, cluster
        self._settings, self._survey_soon = settings, survey_soon
        self._statuses: dict[str, DrainStatus] = {}
        self._seen: Mapping[str, bool] = {}
        self._verify_at = 0.0
        self._checking, self._due = asyncio.Lock(), asyncio.Event()

    async def run(self) -> None:
        """Check for drains until cancelled."""
        self._primary.hold(self._retirement.run(self._evacuation.is_quiet))
        while True:
            self._due.clear()
            with contextlib.suppress(Error):  # the next check tries again
                await self._check()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.DRAIN_CHECK_SECONDS):
                    await self._due.wait()

    async def request(self, node: str) -> DrainStatus:
        """See `Registry.drain`."""
        async with self._checking:  # two requests must not each count on the other's node
            if node not in await self._cluster.draining():
                nodes = await self._surveyor.live()
                if any(one.id == node for one in nodes):
                    if self._settings.virtual or not has_other_node(nodes, self._held(), (node,)):
                        raise NotAllowed(
                            f"draining node {node[:8]}",
                            f"Nothing was changed, because {_NO_OTHER_NODE}. Add a node first, or stop raylite "
                            "with `raylite down`. See docs/operations/draining.md.",
                        )
                    await self._cluster.request_drain(node, True)
        return await self.status(node) or DrainStatus(node)

    async def undo(self, node: str) -> None:
        """See `Registry.undrain`."""
        async with self._checking:
            if (await self._cluster.draining()).get(node):
                raise NotAllowed(
                    f"undoing the drain of node {node[:8]}",
                    "Ray is draining that node and will stop it. Ray cannot withdraw a drain notice.",
                )
            await self._cluster.request_drain(node, False)
        await self._check()

    async def status(self, node: str) -> DrainStatus | None:
        """See `Registry.drain_status`."""
        await self._check()
        if node in self._statuses or any(
            one.id == node and not one.draining for one in await self._surveyor.live()
        ):
            return self._statuses.get(node)
        return DrainStatus(node)

    def described(self, overview: Overview) -> Overview:
        """Add the drains to an overview, and leave out the followers that were stopped on purpose."""
        actors = tuple(one for one in overview.actors if one not in self._surveyor.retired)
        return msgspec.structs.replace(overview, actors=actors, drains=tuple(self._statuses.values()))

    def _held(self) -> set[str]:
        return {site.node for site in self._surveyor.sites}

    async def _check(self) -> None:
        async with self._checking:
            draining = await self._cluster.draining()
            is_settled = all(one.done for one in self._statuses.values())
            if draining == self._seen and is_settled and (not draining or boottime() < self._verify_at):
                return
            await self._advance(draining)
            if draining != self._seen:
                self._survey_soon()
            self._seen, self._verify_at = draining, boottime() + limits.DRAINED_CHECK_SECONDS

    async def _advance(self, draining: Mapping[str, bool]) -> None:
        nodes, sites = await self._surveyor.live(), self._surveyor.sites
        alive = {node.id for node in nodes}
        can_leave = not self._settings.virtual and has_other_node(nodes, self._held(), draining)
        actors = await self._actors_on(alive.intersection(draining), sites)
        statuses: dict[str, DrainStatus] = {}
        to_replace: list[str] = []
        retired: set[str] = set()
        for node, by_ray in draining.items():
            own = [site for site in sites if site.node == node]
            followers, there = [site.follower for site in own], [a for a, at in actors.items() if at == node]
            if by_ray and not (own or there):  # the autoscaler removes a node that raylite has never used
                continue
            if by_ray and not self._seen.get(node):  # Ray forgets the notice when the node ends
                await self._cluster.request_drain(node, True)
            databases = await self._retirement.remaining(followers)
            if databases:
                to_replace += followers
                if node in alive and not by_ray and not {*followers} <= {*there}:
                    await self._cluster.start_followers(own)  # a database chose them just before the drain
            elif self._surveyor.has_surveyed and {*there} <= {*followers}:
                await self._stop_followers(followers, there)
                retired.update(followers)
                there = []
                if node not in alive:
                    await self._cluster.request_drain(node, False)
                    continue
            problems = [self._evacuation.problems.get(actor, "") for actor in there]
            problems.append(self._retirement.problem if databases else "")
            problems.append(
                "" if self._surveyor.has_surveyed else "the registry is still looking for followers"
            )
            problem = next(filter(None, problems), "") if can_leave or not there else _NO_OTHER_NODE
            statuses[node] = DrainStatus(node, by_ray, tuple(there), databases, problem)

        working = [node for node, status in statuses.items() if not status.done]
        if any(node not in self._statuses or (draining[node] and not can_leave) for node in working):
            self._evacuation.upload()
        self._log_changes(statuses)
        self._statuses, self._surveyor.retired = statuses, retired
        own_followers = {site.follower for site in sites}
        movable = {actor: node for actor, node in actors.items() if can_leave and actor not in own_followers}
        self._evacuation.advance(movable, self._due.set)
        self._retirement.replace(to_replace if can_leave else ())

    async def _actors_on(self, nodes: Collection[str], sites: Sequence[Site]) -> dict[str, str]:
        """Return the node of each actor that runs on one of these nodes."""
        if not nodes:
            return {}
        cluster = self._cluster
        names = [
            ROUTING,
            REGISTRY,
            *await cluster.hosts(),
            *await cluster.copies(),
            *await cluster.gateways(),
        ]
        names += [site.follower for site in sites if site.node in nodes]
        found = {name: (await cluster.whereabouts(name)).node for name in names}
        return {name: node for name, node in found.items() if node in nodes}

    async def _stop_followers(self, followers: Collection[str], running: Collection[str]) -> None:
        """Stop followers that are members of no database. Their journals stay on the node's disk."""
        if running:
            await self._cluster.note_registry_members(self._primary.members)
        self._surveyor.retired.update(followers)
        self._audit.forget(followers)
        for follower in running:
            await self._cluster.kill(follower)

    def _log_changes(self, statuses: Mapping[str, DrainStatus]) -> None:
        for node, status in statuses.items():
            before = self._statuses.get(node)
            if before is None or before.done != status.done:
                log.note(log.Event("state", f"node {node[:8]} is {status.summary}"))
