"""Operator commands for followers: replace one, rebalance them, and recover a database that has lost its quorum."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raylite.client.admin.registry_calls import ask_registry
from raylite.client.lifecycle import joined_runtime
from raylite.client.process import process
from raylite.protocol import limits
from raylite.protocol.errors import InvalidName, Unreachable
from raylite.protocol.rebuilt import RebuiltDatabase
from raylite.protocol.status import FollowerRepairProgress
from raylite.protocol.system import (
    parse_follower_number,
)
from raylite.router.background import background
from raylite.runtime.platform.machine import boottime, token_hex
from raylite.runtime.ports.registry import ExpandFollowers, RecoverDatabase, RepairFollowers

DatabaseProgressCallback = Callable[[int, int], None]
"""A progress callback. It is called with the number of finished databases and the total."""


def replace_follower(
    follower: str, other: str = "", progress: DatabaseProgressCallback | None = None
) -> dict[str, str]:
    """Replace a follower actor in each database whose log it stores, and wait for that.

    Writes continue meanwhile, and a new follower that lacks much of a log takes long to catch up. A
    hibernating database that has the follower is woken. If a replacement fails, the other databases are
    still tried before the error is raised. The finished replacements remain, and the call can be repeated.

    Args:
        follower: The name of the follower to replace.
        other: The name of its replacement, or "" to let the placement policy choose.
        progress: Called about once a second, with the number of finished databases and the total.

    Returns:
        The name of the new follower, by the name of each database that had the old one.

    Raises:
        InvalidName: The system has no such follower.
        NotAllowed: `other` is already a follower of one of the databases.
        Unreachable: No follower can serve as the replacement, or a primary did not respond.
    """
    for name in (follower, other or follower):
        _check_follower_name(name)
    return _wait_for_repair(follower, other, progress)


def rebalance_followers_over_nodes(progress: DatabaseProgressCallback | None = None) -> dict[str, str]:
    """Start follower actors on more nodes, then spread each database's followers over the nodes.

    The registry also spreads them unasked. Return the comma-separated names of the new followers, by
    database name. Raises the same errors as `replace_follower`, and `NotAllowed` if a needed node cannot read cold
    storage.
    """
    background.run(process.peers.registry.perform(ExpandFollowers()), seconds=None)
    return _wait_for_repair("", "", progress)


def _wait_for_repair(follower: str, other: str, progress: DatabaseProgressCallback | None) -> dict[str, str]:
    """Send a request to the registry, and poll it for as long as it advances."""
    request_id = token_hex(8)

    async def poll() -> FollowerRepairProgress:
        return await ask_registry(await joined_runtime(), RepairFollowers(request_id, follower, other))

    done, advanced_at = 0, boottime()
    while boottime() - advanced_at < limits.FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS:
        found = background.run(poll(), seconds=None)
        if progress is not None:
            progress(found.done, found.total)
        if found.error is not None:
            raise found.error
        if found.new_followers is not None:
            return found.new_followers
        if found.done != done:
            done, advanced_at = found.done, boottime()
    raise Unreachable(
        "the replacement of followers is not finished",
        f"no new follower caught up within {limits.FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS:g} s",
        "The replacement may still complete. Check `raylite status` before you try again.",
    )


def recover_database_without_quorum(name: str, gone: Sequence[str] = ()) -> RebuiltDatabase:
    """Rebuild a database that has lost its quorum of followers, and return the point it was recovered to.

    The rebuilt database has the writes that cold storage or the longest surviving follower log holds. Any
    other acknowledged write is lost. Other databases are not affected. After the errors below, nothing
    has changed.

    Args:
        name: The database's name.
        gone: The names of the followers that are permanently lost.

    Raises:
        DatabaseNotFound: The database does not exist.
        InvalidName: A name in `gone` is not that of a follower.
        NotAllowed: A quorum still holds the database's log, or may do so.
        Unreachable: Cold storage did not respond.
    """
    for one in gone:
        _check_follower_name(one)
    return background.run(process.peers.registry.perform(RecoverDatabase(name, tuple(gone))), seconds=None)


def _check_follower_name(name: str) -> None:
    try:
        known = name.startswith("follower:") and parse_follower_number(name) >= 0
    except ValueError:
        known = False
    if not known:
        raise InvalidName(name, "followers are named follower:0, follower:1 and so on (see `raylite status`)")
