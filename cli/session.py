"""The connection of a command to the local system, and the operations on that whole system."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

from raylite.cli.printing.progress import reserve_stdout_for_results, show_progress_spinner
from raylite.client import lifecycle
from raylite.client.monitoring.system import (
    SystemStatus,
    fetch_status_with_busiest_databases,
    fetch_system_status,
)
from raylite.client.system.followers import (
    rebalance_followers_over_nodes,
    recover_database_without_quorum,
    replace_follower,
)
from raylite.protocol.rebuilt import RebuiltDatabase
from raylite.router.background import background


class CliSession:
    """A connection to the running system of one data directory, for the duration of one command."""

    @classmethod
    @contextmanager
    def connect_to_running_system(cls, data_dir: Path | None) -> Generator[CliSession]:
        """Join the running system of this data directory. Raise `Unreachable` if none is running."""
        with reserve_stdout_for_results():
            with show_progress_spinner("Connecting to raylite"):
                lifecycle.join_running_system(data_dir)
            try:
                yield cls()
            finally:
                lifecycle.shutdown()

    def system_status(self) -> SystemStatus:
        return background.run(fetch_system_status())

    def status_with_busiest_databases(self, pattern: str = "") -> SystemStatus:
        """Return the system's status, including the busiest databases in shared host actors.

        A host actor runs the primaries and replicas of many databases. It reports only its busiest ones whose
        database name matches the GLOB `pattern`.
        """
        return background.run(fetch_status_with_busiest_databases(pattern))

    def replace_follower(self, follower: str, other: str) -> dict[str, str]:
        """Replace a follower actor in every database whose log it stores.

        `other` names the replacement, or is "" to let raylite choose. Return the new follower's name by
        database name.
        """
        with show_progress_spinner(f"Replacing {follower}") as step:
            return replace_follower(follower, other, lambda done, of: step(f"{done} of {of} databases"))

    def rebalance_followers(self) -> dict[str, str]:
        """In every database, replace followers if others would survive more.

        Return the comma-separated names of the new followers, by database name.
        """
        with show_progress_spinner("Moving followers") as step:
            return rebalance_followers_over_nodes(lambda done, of: step(f"{done} of {of} databases"))

    def recover_database(self, name: str, gone: Sequence[str]) -> RebuiltDatabase:
        """Rebuild a database that has lost its quorum, from cold storage and the longest surviving log.

        `gone` names the followers that are permanently lost. Return the point that the recovery reached.
        """
        with show_progress_spinner(f"Recovering {name}"):
            return recover_database_without_quorum(name, gone)
