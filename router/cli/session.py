"""The administrative operations that CLI commands perform on a running raylite system."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Generator, Iterable, Sequence
from contextlib import contextmanager
from operator import attrgetter
from pathlib import Path
from typing import TypeVar

import msgspec

from raylite.actors.cluster import gateways, head_status, nodes, ray_calls, restart_history, system
from raylite.actors.cluster.head import run_head_request
from raylite.actors.cluster.nodes import ActorLocation
from raylite.actors.host.host import Host
from raylite.actors.ports.listing import fetch_database_page
from raylite.actors.ports.rpc import make_actor_proxy
from raylite.actors.registry.registry import Registry
from raylite.actors.service.service import ActorService
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, PageOfDatabaseEntries
from raylite.policies.config import non_default_settings
from raylite.policies.errors import DatabaseNotFound, Error, InvalidName, QueryNotFound
from raylite.policies.head import HeadStatus
from raylite.policies.hosting import HOST_ACTOR_NAME_PREFIX, is_primary_or_replica
from raylite.policies.placement.location import ANYWHERE, LocationRequest
from raylite.policies.placement.node_report import NodeReport
from raylite.policies.placement.replication import ReplicationSetting
from raylite.policies.rebuilt import RebuiltDatabase
from raylite.policies.restarts import Restart
from raylite.policies.status import ActorStatus, DrainStatus, QueryInFlight, Restored, Survival, Verified
from raylite.policies.system import REGISTRY_ACTOR_NAME
from raylite.router.admin.followers import (
    rebalance_followers_over_nodes,
    recover_database_without_quorum,
    replace_follower,
)
from raylite.router.cli.printing.progress import (
    reserve_stdout_for_results,
    show_progress_spinner,
)
from raylite.router.client import api
from raylite.router.client.admin import fetch_actor_statuses
from raylite.router.client.database import AsyncDatabase, DatabaseInfo, expected_running_actor_names
from raylite.router.client.moments import format_time_us
from raylite.router.client.regions import check_region_is_known
from raylite.router.execution.background import background

ResultT = TypeVar("ResultT")


class SystemStatus(msgspec.Struct, frozen=True):
    """The status of a raylite system and of all its actors.

    Attributes:
        missing: The actors that did not respond.
        tolerated_nodes: How many arbitrary nodes can be lost without losing a quorum.
        asleep: The number of hibernating databases.
        homes: The location of each actor, by name.
        crowded: Whether some database's followers share a node although less used nodes are available.
        settings: The settings that differ from their defaults.
        hosted: The number of awake databases whose primaries run in shared host actors.
        guests: The hosted primaries and replicas that `CliSession.status_with_busiest_databases` sampled, by
            host actor.
        starting: The replicas among `missing` whose process has not started.
        drains: The status of each node that raylite is moving its actors off.
        head: The status of Ray's head node, or None without Ray. It does not affect `is_healthy`.
        restarts: The recent restarts of actors, newest first. They do not affect `is_healthy`.
        durability: What a new database would survive with each choice of durability.
    """

    actors: tuple[ActorStatus, ...]
    missing: tuple[str, ...]
    tolerated_nodes: int
    asleep: int = 0
    homes: dict[str, ActorLocation] = {}
    crowded: bool = False
    settings: dict[str, float | str] = {}
    hosted: int = 0
    guests: dict[str, list[ActorStatus]] = {}
    starting: tuple[str, ...] = ()
    drains: tuple[DrainStatus, ...] = ()
    nodes: NodeReport = NodeReport()
    head: HeadStatus | None = None
    restarts: tuple[Restart, ...] = ()
    durability: dict[str, Survival] = {}

    @property
    def databases(self) -> int:
        """The total number of databases, including those that are hibernating."""
        names = (*self.missing, *(one.actor for one in self.actors))
        return sum(name.startswith("primary:") for name in names) + self.hosted + self.asleep

    @property
    def is_healthy(self) -> bool:
        """Whether every actor responded and none reported a problem."""
        return not self.missing and not any(one.problems for one in self.actors)


def _replicas_not_yet_started(missing: Iterable[str], homes: Collection[str]) -> tuple[str, ...]:
    return tuple(actor for actor in missing if actor.startswith("replica:") and actor not in homes)


class CliSession:
    """A connection to the running system of one data directory, for the duration of one command."""

    @classmethod
    @contextmanager
    def connect_to_running_system(cls, data_dir: Path | None) -> Generator[CliSession]:
        """Join the running system of this data directory. Raise `Unreachable` if none is running."""
        with reserve_stdout_for_results():
            with show_progress_spinner("Connecting to raylite"):
                api.join_running_system(data_dir)
            try:
                yield cls()
            finally:
                api.shutdown()

    def system_status(self) -> SystemStatus:
        """Return the status of the system and of all its actors."""
        return background.run(self._fetch_system_status())

    def status_with_busiest_databases(self, pattern: str = "", names: Collection[str] = ()) -> SystemStatus:
        """Return the system's status, including the busiest databases in shared host actors.

        A host actor runs the primaries and replicas of many databases. It reports only its busiest ones whose
        database name matches the GLOB `pattern`, and those of the databases in `names`.
        """
        return background.run(self._fetch_status_with_busiest_databases(pattern, tuple(names)))

    def running_queries(self) -> list[QueryInFlight]:
        """Return the running queries of all primaries and replicas, longest-running first. Each is listed once."""
        return background.run(self._fetch_running_queries())

    def cancel_query(self, number: int) -> QueryInFlight:
        """Cancel a query and return its description. Raise `QueryNotFound` if it is not running."""
        return background.run(self._cancel_query(number))

    def create_database(
        self,
        name: str,
        location: str,
        replication: str,
        placement: str = "auto",
        where: LocationRequest = ANYWHERE,
    ) -> DatabaseEntry:
        """Create a database, after checking that the regions for its replicas exist."""
        for region in ReplicationSetting.parse(replication).regions:
            background.run(check_region_is_known(api.settings(), region))
        work = api.create_database(
            name, location_hint=location, replication=replication, placement=placement, where=where
        )
        return background.run(work)

    def list_databases(
        self, pattern: str, limit: int | None, after: str = "", *, awake: bool = False
    ) -> PageOfDatabaseEntries:
        """Return the databases whose names match a GLOB pattern and sort after `after`, in name order.

        At most `limit` are returned, unless it is None. With `awake`, hibernating databases are left out.
        """
        work = fetch_database_page(ray_calls.call, pattern, after=after, limit=limit, awake=awake)
        return background.run(work)

    def set_placement(self, name: str, placement: str) -> None:
        """Set whether a database runs in dedicated actors or in shared host actors."""
        background.run(background.run(api.connect_async(name)).set_placement(placement))

    def relocate(
        self, name: str, region: str | None, durability: str | None, *, as_json: bool
    ) -> dict[str, object]:
        """Move a database or change its durability, if asked to. Return where it is stored and what it survives."""
        if region is not None:
            _run_with_progress("Moving", name, lambda database: database.move(region))
        if durability is not None:
            _run_with_progress(
                "Moving the followers of", name, lambda database: database.set_durability(durability)
            )
        info = self.database_info(name)
        survives = msgspec.structs.asdict(info.survives) if as_json else info.survives.summary
        return {
            "database": info.name,
            "region": info.region,
            "durability": info.durability,
            "survives": survives,
        }

    def delete_database(self, name: str) -> None:
        """Delete a database."""
        try:
            api.delete_database(name)
        except DatabaseNotFound as error:
            error.advice = "See `raylite list` for existing databases."
            raise

    def database_info(self, name: str) -> DatabaseInfo:
        """Return the details of a database and the status of its actors."""
        return api.connect(name).info()

    def replicas_not_yet_started(self, info: DatabaseInfo) -> tuple[str, ...]:
        """Return the actor names of a database's replicas whose Ray actor has no process yet.

        The result is empty if the database runs in shared host actors instead of in actors of its own.
        """
        missing = set(expected_running_actor_names(info)) - {one.actor for one in info.actors}
        return (
            _replicas_not_yet_started(missing, nodes.actor_locations())
            if missing and not info.host and not api.uses_in_process_system()
            else ()
        )

    def database_exists(self, name: str) -> bool:
        """Return whether a database has this name."""
        try:
            api.connect(name)
        except (DatabaseNotFound, InvalidName):
            return False
        return True

    def restore(self, name: str, moment: str) -> Restored:
        """Restore a database to a timestamp or bookmark."""
        return _run_with_progress("Restoring", name, lambda database: database.restore(moment))

    def fork(self, name: str, new: str, moment: str | None) -> DatabaseInfo:
        """Create a database from the current or an earlier state of another one."""
        _run_with_progress("Forking", name, lambda database: database.fork(new, moment))
        made = api.connect(new)
        made.prepare("SELECT 1").all()  # fail if the new database serves no queries
        return made.info()

    def verify_database(self, name: str) -> Verified:
        """Compare a live database with a copy that is restored from cold storage."""
        return _run_with_progress("Verifying", name, lambda database: database.verify())

    def replace_follower(self, follower: str, other: str) -> dict[str, str]:
        """Replace a follower actor in every database whose log it stores.

        `other` names the replacement, or is "" to let raylite choose. Return the new follower's name by
        database name.
        """
        with show_progress_spinner(f"Replacing {follower}") as step:
            return replace_follower(follower, other, lambda done, of: step(f"{done} of {of} databases"))

    def rebalance_followers(self) -> dict[str, str]:
        """In every database, replace followers that share a node with followers on less used nodes.

        Return the comma-separated names of the new followers, by database name.
        """
        with show_progress_spinner("Moving followers") as step:
            return rebalance_followers_over_nodes(lambda done, of: step(f"{done} of {of} moves"))

    def recover_database(self, name: str, gone: Sequence[str]) -> RebuiltDatabase:
        """Rebuild a database that has lost its quorum, from cold storage and the longest surviving log.

        `gone` names the followers that are permanently lost. Return the point that the recovery reached.
        """
        with show_progress_spinner(f"Recovering {name}"):
            return recover_database_without_quorum(name, gone)

    def time_travel_info(self, name: str, timestamp: str | None) -> dict[str, object]:
        """Return the bookmark of the current state or of a timestamp, and the oldest state that can be restored."""
        database = api.connect(name)
        with show_progress_spinner(f"Looking up restore points of {name}"):
            span = database.span()
            bookmark = span.newest if timestamp is None else database.at(timestamp).bookmark
        return {"bookmark": bookmark, "oldest": span.oldest, "oldest_time": format_time_us(span.oldest_us)}

    async def _fetch_running_queries(self) -> list[QueryInFlight]:
        overview = await make_actor_proxy(
            Registry, ray_calls.call, REGISTRY_ACTOR_NAME, limits.ACTOR_START_TIMEOUT_SECONDS
        ).overview()
        copies = [
            one
            for one in overview.actors
            if is_primary_or_replica(one) or one.startswith(HOST_ACTOR_NAME_PREFIX)
        ]
        asked = [
            make_actor_proxy(
                ActorService, ray_calls.call, one, limits.ACTOR_STATUS_TIMEOUT_SECONDS
            ).list_running_queries()
            for one in copies
        ]
        answers = await asyncio.gather(*asked, return_exceptions=True)
        found = [one for answer in answers if not isinstance(answer, BaseException) for one in answer]
        # A forwarded query is listed twice. Keep the entry of the actor that runs it, which is the younger one.
        runs = {
            one.query_id or id(one): one for one in sorted(found, key=attrgetter("seconds"), reverse=True)
        }
        return [*runs.values()]

    async def _cancel_query(self, number: int) -> QueryInFlight:
        for one in await self._fetch_running_queries():
            if one.query_id == number:
                await make_actor_proxy(ActorService, ray_calls.call, one.actor).cancel_query(number)
                return one
        raise QueryNotFound(f"{number:x}")

    async def _fetch_system_status(self) -> SystemStatus:
        overview = await make_actor_proxy(
            Registry, ray_calls.call, REGISTRY_ACTOR_NAME, limits.ACTOR_START_TIMEOUT_SECONDS
        ).overview()
        actors = (*overview.actors, *await gateways.list_gateway_names())
        statuses = await fetch_actor_statuses(actors, ray_calls.call)
        answered = {one.actor for one in statuses}
        missing = tuple(one for one in actors if one not in answered)
        homes = await run_head_request(nodes.actor_locations)
        running = await run_head_request(system.running_system_settings)
        on_ray = nodes.is_connected()
        changed = non_default_settings(running.config) if running else {}
        return SystemStatus(
            statuses,
            missing,
            overview.tolerated_node_losses,
            overview.hibernating_database_count,
            homes,
            overview.followers_share_nodes,
            changed,
            overview.hosted_database_count,
            nodes=await run_head_request(nodes.report_nodes_in_use) if on_ray else NodeReport(),
            starting=_replicas_not_yet_started(missing, homes),
            drains=overview.drains,
            durability=overview.survival_by_durability,
            head=await run_head_request(head_status.read_head_status) if on_ray else None,
            restarts=await run_head_request(restart_history.read_recent_restarts) if on_ray else (),
        )

    async def _fetch_status_with_busiest_databases(
        self, pattern: str, names: tuple[str, ...]
    ) -> SystemStatus:
        found = await self._fetch_system_status()
        hosts = [one.actor for one in found.actors if one.role == "host"]
        asked = [
            make_actor_proxy(
                Host, ray_calls.call, one, limits.ACTOR_STATUS_TIMEOUT_SECONDS
            ).busiest_guest_statuses(pattern, names)
            for one in hosts
        ]
        answers = zip(hosts, await asyncio.gather(*asked, return_exceptions=True), strict=True)
        guests = {host: answer for host, answer in answers if not isinstance(answer, BaseException)}
        return msgspec.structs.replace(found, guests=guests)


def _run_with_progress(verb: str, name: str, work: Callable[[AsyncDatabase], Awaitable[ResultT]]) -> ResultT:
    """Run a long operation on a database, and show the progress that the registry and its actors report."""

    async def run(show: Callable[[str], None]) -> ResultT:
        database = await api.connect_async(name)

        async def poll() -> None:
            while True:
                await asyncio.sleep(limits.PROGRESS_POLL_SECONDS)
                with contextlib.suppress(Error):
                    info = await database.info()
                    steps = (
                        info.move_problem,
                        info.move_step,
                        *(step for one in info.actors for step in one.progress),
                    )
                    show(next(filter(None, steps), "waiting"))

        polling = asyncio.create_task(poll())
        try:
            return await work(database)
        finally:
            polling.cancel()

    with show_progress_spinner(f"{verb} {name}") as show:
        return background.run(run(show), limits.LONG_OPERATION_SECONDS)
