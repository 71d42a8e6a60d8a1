"""Takes raylite off the nodes that Ray or an operator drains (docs/operations/nodes.md).

A drain has no state of its own. Ray stores which nodes drain, and each check derives the remaining work from the
catalogue and from the actors' locations. A new registry therefore continues a drain, and an actor that restarts
on a drained node is moved again.

Ray's notice alone usually announces a restart. The node then keeps its followers, which serve until it ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec

from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.draining.evacuation import NodeEvacuator
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.repair.audit import FollowerLogAudit, member_follower_names
from raylite.actors.registry.repair.reconciler import FollowerReconciler
from raylite.policies.placement.draining import (
    has_usable_node_after_drain,
    is_expected_to_return,
    is_needed_for_a_quorum,
)
from raylite.protocol import limits
from raylite.protocol.errors import DrainIncomplete, NotAllowed
from raylite.protocol.status import DrainStatus, SystemOverview
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    ROUTING_ACTOR_NAME,
    STANDBY_ACTOR_NAME,
    FollowerLocation,
    Node,
    Settings,
)
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import Job, WorkQueue
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.ports.registry import GetDrainStatus, StartDrain, UndoDrain

_NO_OTHER_NODE_MESSAGE = "there is no other node that raylite may use"


class DrainCoordinator:
    """Watches for draining nodes, has their actors moved to other nodes, and has their followers replaced.

    Args:
        survey_soon: Has the surveyor check the nodes, so that it starts the followers that are now missing.
    """

    def __init__(
        self,
        primary: CataloguePrimary,
        surveyor: FollowerNodeMonitor,
        evacuation: NodeEvacuator,
        reconciler: FollowerReconciler,
        audit: FollowerLogAudit,
        cluster: Cluster,
        settings: Settings,
        survey_soon: Callable[[], None],
    ) -> None:
        self._catalogue_primary = primary
        self._node_monitor = surveyor
        self._evacuator = evacuation
        self._follower_reconciler = reconciler
        self._log_audit = audit
        self._cluster = cluster
        self._settings = settings
        self._request_node_check = survey_soon
        self._status_by_node: dict[str, DrainStatus] = {}
        self._last_draining_nodes: Mapping[str, bool] = {}
        self._leaving_nodes: set[str] = set()
        self._next_check_at = 0.0
        self._check_lock = asyncio.Lock()
        self._job: Job

    def start(self, queue: WorkQueue) -> None:
        """Periodically look for draining nodes and advance their drains."""
        self._follower_reconciler.start(queue, self._evacuator.primary_moves_done_event)
        self._job = queue.every(
            limits.NODE_DRAIN_POLL_INTERVAL_SECONDS, self._advance_drains_if_due, "could not check for drains"
        )

    @handles(StartDrain, Needs.QUORUM)
    async def start_drain(self, operation: StartDrain) -> DrainStatus:
        node = operation.node
        async with self._check_lock:  # two requests must not each count on the other's node
            if node not in await self._cluster.draining_nodes():
                if not self._has_node_to_move_to(await self._node_monitor.live_nodes(), (node,)):
                    raise NotAllowed(
                        f"draining node {node[:8]}",
                        f"Nothing was changed, because {_NO_OTHER_NODE_MESSAGE}. Add a node first, or stop raylite "
                        "with `raylite down`. See docs/operations/nodes.md.",
                    )
                await self._cluster.set_node_drain_requested(node, True)
        if (status := await self.status(GetDrainStatus(node))) is None:
            raise DrainIncomplete(node[:8], "the drain was undone")
        return status

    @handles(UndoDrain, Needs.QUORUM)
    async def undo_drain(self, operation: UndoDrain) -> None:
        node = operation.node
        async with self._check_lock:
            if (await self._cluster.draining_nodes()).get(node):
                raise NotAllowed(
                    f"undoing the drain of node {node[:8]}",
                    "Ray is draining that node and will stop it. Ray cannot withdraw a drain notice.",
                )
            await self._cluster.set_node_drain_requested(node, False)
        await self._advance_drains_if_due()

    @handles(GetDrainStatus, Needs.QUORUM)
    async def status(self, operation: GetDrainStatus) -> DrainStatus | None:
        node = operation.node
        async with self._check_lock:
            if node not in self._leaving_nodes and node in await self._cluster.draining_nodes():
                await self._give_up_node(node)
        await self._advance_drains_if_due()
        if node in self._status_by_node:
            return self._status_by_node[node]
        is_in_use = any(one.id == node and not one.draining for one in await self._node_monitor.live_nodes())
        return None if is_in_use else DrainStatus(node)

    def add_drains_to_overview(self, overview: SystemOverview) -> SystemOverview:
        """Return the overview with the drains' progress added, and without the followers that drains have stopped."""
        actors = tuple(
            one for one in overview.actors if one not in self._node_monitor.followers_stopped_by_drain
        )
        return msgspec.structs.replace(overview, actors=actors, drains=tuple(self._status_by_node.values()))

    def _has_node_to_move_to(self, nodes: Sequence[Node], leaving: Collection[str]) -> bool:
        held = {site.node for site in self._node_monitor.follower_locations}
        return not self._settings.simulated_region_names and has_usable_node_after_drain(nodes, held, leaving)

    async def _give_up_node(self, node: str) -> None:
        """Have a draining node's followers replaced. The request outlives Ray's notice, which ends with the node."""
        await self._cluster.set_node_drain_requested(node, True)
        self._leaving_nodes.add(node)
        self._next_check_at = 0.0

    async def _find_restarting_nodes(self, draining: Mapping[str, bool], nodes: Sequence[Node]) -> set[str]:
        """Return the draining nodes that keep their followers, and give up the others."""
        self._leaving_nodes = {
            node for node, by_ray in draining.items() if not by_ray or node in self._leaving_nodes
        }
        sites = self._node_monitor.follower_locations
        others = {node.id for node in nodes} - draining.keys()
        staying = {site.follower for site in sites if site.node in others}
        for node in nodes:
            own = [site.follower for site in sites if site.node == node.id]
            if own and node.id in draining and node.id not in self._leaving_nodes:
                catalogue = frozenset(member_follower_names(self._catalogue_primary.members))
                member_sets = (catalogue, *self._log_audit.follower_sets_holding_logs)
                # Until its first scan, a new registry may take followers that have moved for absent.
                if not is_expected_to_return(node) or (
                    self._node_monitor.has_scanned_disks and is_needed_for_a_quorum(own, staying, member_sets)
                ):
                    await self._give_up_node(node.id)
        return draining.keys() - self._leaving_nodes

    async def _advance_drains_if_due(self) -> None:
        async with self._check_lock:
            draining = await self._cluster.draining_nodes()
            are_all_done = all(one.done for one in self._status_by_node.values())
            if (
                draining == self._last_draining_nodes
                and are_all_done
                and (not draining or boottime() < self._next_check_at)
            ):
                return
            await self._advance_node_drains(draining)
            if draining != self._last_draining_nodes:
                self._request_node_check()
            self._last_draining_nodes = draining
            self._next_check_at = boottime() + limits.DRAINED_NODE_RECHECK_SECONDS

    async def _advance_node_drains(self, draining: Mapping[str, bool]) -> None:
        """Update the status of each draining node, and start the next actor moves and follower replacements."""
        nodes = await self._node_monitor.live_nodes()
        sites = self._node_monitor.follower_locations
        alive = {node.id for node in nodes}
        can_leave = self._has_node_to_move_to(nodes, draining)
        restarting = await self._find_restarting_nodes(draining, nodes)
        self._node_monitor.restarting_node_ids = tuple(sorted(restarting))
        followers = {site.follower for site in sites}
        actors = await self._find_actors_on_nodes(alive.intersection(draining), sites)
        statuses: dict[str, DrainStatus] = {}
        for node, by_ray in draining.items():
            own = [site for site in sites if site.node == node]
            there = tuple(actor for actor, where in actors.items() if where == node)
            if own or there or not by_ray:  # the autoscaler also drains nodes that raylite has never used
                if node in restarting:
                    status = DrainStatus(node, by_ray, tuple(one for one in there if one not in followers))
                else:
                    status = await self._finish_node_drain_if_unused(
                        DrainStatus(node, by_ray, there), own, is_alive=node in alive
                    )
                statuses[node] = msgspec.structs.replace(
                    status, problem=self._describe_drain_blocker(status, can_leave)
                )

        unfinished = [one for one in statuses.values() if not one.done]
        # A node that raylite cannot leave may end at any moment, so the uploads are repeated.
        if any(one.node not in self._status_by_node or (one.by_ray and not can_leave) for one in unfinished):
            self._evacuator.start_cold_storage_flush()
        self._log_drain_status_changes(statuses)
        done = {node for node, status in statuses.items() if status.done}
        self._node_monitor.followers_stopped_by_drain = {
            site.follower for site in sites if site.node in done - restarting
        }
        self._status_by_node = {
            node: one for node, one in statuses.items() if node in alive or node not in done
        }

        # A follower shows that a node works. Without one, Ray could start a moved actor where it was.
        has_target = can_leave and any(site.node in alive and site.node not in draining for site in sites)
        movable = {actor: node for actor, node in actors.items() if has_target and actor not in followers}
        self._evacuator.start_next_actor_moves(movable, self._job.run_soon)
        members_on = {one.node for one in unfinished if one.databases and can_leave}
        self._follower_reconciler.set_draining_followers(
            [site.follower for site in sites if site.node in members_on]
        )
        for node in sorted(done - alive):
            await self._cluster.set_node_drain_requested(node, False)

    async def _finish_node_drain_if_unused(
        self, found: DrainStatus, sites: Sequence[FollowerLocation], *, is_alive: bool
    ) -> DrainStatus:
        """Return a draining node's status, with the number of databases that still use the node's followers.

        Stop those followers if no database uses them and no other actor is left on the node.
        """
        followers = [site.follower for site in sites]
        running = {*found.actors}
        databases = await self._follower_reconciler.count_databases_using_followers(followers)
        if databases and is_alive and not found.by_ray and not running.issuperset(followers):
            await self._cluster.start_followers(sites)  # a new database chose them just before the drain
        if databases or not self._node_monitor.has_scanned_disks or not running.issubset(followers):
            return msgspec.structs.replace(found, databases=databases)
        await self._stop_followers(followers, found.actors)
        return msgspec.structs.replace(found, actors=())

    def _describe_drain_blocker(self, status: DrainStatus, can_leave: bool) -> str:
        if not self._node_monitor.has_scanned_disks:
            return "the registry is still looking for followers"
        if not status.done and not can_leave:
            return _NO_OTHER_NODE_MESSAGE
        problems = map(self._evacuator.problem_of, status.actors)
        return next(
            filter(None, problems), self._follower_reconciler.last_error_message if status.databases else ""
        )

    async def _find_actors_on_nodes(
        self, nodes: Collection[str], sites: Sequence[FollowerLocation]
    ) -> dict[str, str]:
        """Return the node of each actor that runs on one of these nodes."""
        if not nodes:
            return {}
        names = [
            ROUTING_ACTOR_NAME,
            REGISTRY_ACTOR_NAME,
            STANDBY_ACTOR_NAME,
            *(site.follower for site in sites if site.node in nodes),
        ]
        names += [*await self._cluster.process_names(), *await self._cluster.gateway_names()]
        found = {name: (await self._cluster.actor_process_state(name)).node for name in names}
        return {name: node for name, node in found.items() if node in nodes}

    async def _stop_followers(self, followers: Collection[str], running: Collection[str]) -> None:
        """Retire followers that no database uses any more, and kill those of them that are in `running`.

        Their log files stay on the node's disk.
        """
        if running:
            await self._cluster.store_registry_members(self._catalogue_primary.members)
        self._node_monitor.followers_stopped_by_drain.update(followers)
        self._log_audit.discard_results_for_followers(followers)
        for follower in running:
            await self._cluster.kill_actor(follower)

    def _log_drain_status_changes(self, statuses: Mapping[str, DrainStatus]) -> None:
        for node, status in statuses.items():
            before = self._status_by_node.get(node)
            if before is None or before.done != status.done:
                log.write_log_event(log.LogEvent("state", f"node {node[:8]} is {status.summary}"))
