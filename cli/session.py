"""The administrative operations that CLI commands perform on a running raylite system."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import msgspec

from raylite.actors.cluster import nodes, ray_calls
from raylite.cli.printing.progress import (
    reserve_stdout_for_results,
    show_progress_spinner,
)
from raylite.client import api
from raylite.client.database import AsyncDatabase, DatabaseInfo, expected_running_actor_names
from raylite.client.moments import format_time_us
from raylite.client.monitoring.system import (
    SystemStatus,
    cancel_query,
    fetch_running_queries,
    fetch_status_with_busiest_databases,
    fetch_system_status,
    unstarted_replicas,
)
from raylite.client.regions import check_region_is_known
from raylite.client.system.followers import (
    rebalance_followers_over_nodes,
    recover_database_without_quorum,
    replace_follower,
)
from raylite.policies.placement.location import ANYWHERE, LocationRequest
from raylite.policies.placement.replication import ReplicationSetting
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, PageOfDatabaseEntries
from raylite.protocol.errors import DatabaseNotFound, Error, InvalidName
from raylite.protocol.rebuilt import RebuiltDatabase
from raylite.protocol.status import QueryInFlight, Restored, Verified
from raylite.router.background import background
from raylite.runtime.ports.listing import fetch_database_page

ResultT = TypeVar("ResultT")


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
        return background.run(fetch_system_status())

    def status_with_busiest_databases(self, pattern: str = "", names: Collection[str] = ()) -> SystemStatus:
        """Return the system's status, including the busiest databases in shared host actors.

        A host actor runs the primaries and replicas of many databases. It reports only its busiest ones whose
        database name matches the GLOB `pattern`, and those of the databases in `names`.
        """
        return background.run(fetch_status_with_busiest_databases(pattern, tuple(names)))

    def running_queries(self) -> list[QueryInFlight]:
        """Return the running queries of all primaries and replicas, longest-running first. Each is listed once."""
        return background.run(fetch_running_queries())

    def cancel_query(self, number: int) -> QueryInFlight:
        """Cancel a query and return its description. Raise `QueryNotFound` if it is not running."""
        return background.run(cancel_query(number))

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
            unstarted_replicas(missing, nodes.actor_locations())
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
