"""Operator commands for followers: replace one, rebalance them, and recover a database that has lost its quorum."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raylite.client.process import process
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Error, InvalidName
from raylite.protocol.rebuilt import RebuiltDatabase
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    REGISTRY_DATABASE_NAME,
    parse_follower_number,
    primary_actor_name,
)
from raylite.router import backends
from raylite.router.background import background
from raylite.runtime.ports.actors import PrimaryMethods
from raylite.runtime.ports.listing import list_databases
from raylite.runtime.ports.rpc import make_actor_proxy

DatabaseProgressCallback = Callable[[int, int], None]
"""A progress callback. It is called with the number of finished databases and the total."""


def replace_follower(
    follower: str, other: str = "", progress: DatabaseProgressCallback | None = None
) -> dict[str, str]:
    """Replace a follower actor in each database whose log it stores, one database at a time.

    Writes continue meanwhile, and a new follower that lacks much of a log takes long to catch up. A
    hibernating database that has the follower is woken. If a replacement fails, the other databases are
    still tried before the error is raised. The finished replacements remain, and the call can be repeated.

    Args:
        follower: The name of the follower to replace.
        other: The name of its replacement, or "" to let the placement policy choose.
        progress: Called after each database, with the number of finished databases and the total.

    Returns:
        The name of the new follower, by the name of each database that had the old one.

    Raises:
        InvalidName: The system has no such follower.
        NotAllowed: `other` is already a follower of one of the databases.
        Unreachable: No follower can serve as the replacement, or a primary did not respond.
    """
    for name in (follower, other or follower):
        _check_follower_name(name)
    databases = background.run(_databases_of_follower(follower))
    return _replace_follower_in_databases([(name, follower) for name in databases], other, progress)


def rebalance_followers_over_nodes(progress: DatabaseProgressCallback | None = None) -> dict[str, str]:
    """Start follower actors on more nodes, then spread each database's followers over the nodes.

    Followers are replaced one at a time. Return the comma-separated names of the new followers, by
    database name. Raises the same errors as `replace_follower`.
    """
    for follower in background.run(
        process.peers.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).expand_followers_to_more_nodes(),
        seconds=None,
    ):
        background.run(
            process.peers.call(follower, "endpoint", seconds=limits.ACTOR_START_TIMEOUT_SECONDS), seconds=None
        )
    crowded = background.run(
        process.peers.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).find_followers_sharing_nodes()
    )
    return _replace_follower_in_databases(
        [(name, one) for name, followers in crowded.items() for one in followers], "", progress
    )


def _replace_follower_in_databases(
    work: Sequence[tuple[str, str]], other: str, progress: DatabaseProgressCallback | None
) -> dict[str, str]:
    """Replace the follower of each (database, follower) pair, and return the new followers by database name.

    If replacements fail, the first error is raised after all pairs have been tried.
    """
    replaced: dict[str, str] = {}
    failures: list[Error] = []
    for index, (name, follower) in enumerate(work, 1):
        try:
            newcomer = background.run(_replace_follower_in_database(name, follower, other), seconds=None)
        except DatabaseNotFound:  # it was deleted meanwhile
            pass
        except Error as error:
            failures.append(error)
        else:
            before = f"{replaced[name]}, " if name in replaced else ""
            replaced |= {name: f"{before}{newcomer}"} if newcomer else {}
        if progress is not None:
            progress(index, len(work))
    if failures:
        raise failures[0]
    return replaced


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
    return background.run(
        process.peers.registry_proxy(limits.RECOVERY_TIMEOUT_SECONDS).recover(name, tuple(gone)), seconds=None
    )


async def _databases_of_follower(follower: str) -> list[str]:
    """Return the names of the databases whose logs this follower actor may store.

    The first is the catalogue, which is raylite's own database of all databases. Awake databases are
    included without a check of their membership. Raises `InvalidName` if there is no such follower.
    """
    overview = await process.peers.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).overview()
    # The overview omits a replaced follower whose node is gone.
    if follower not in overview.actors and follower not in await backends.load_ray_backend().follower_names():
        raise InvalidName(follower, "there is no such follower (`raylite status` lists the followers)")
    entries = await list_databases(process.peers.call, seconds=limits.ACTOR_START_TIMEOUT_SECONDS)
    affected = [one for one in entries if not one.is_hibernating or _is_follower_of_database(one, follower)]
    # The others are still being created.
    return [REGISTRY_DATABASE_NAME, *(one.name for one in affected if one.members)]


def _is_follower_of_database(entry: DatabaseEntry, follower: str) -> bool:
    return entry.members is not None and any(one.follower == follower for one in entry.members.all_members)


async def _replace_follower_in_database(name: str, follower: str, other: str) -> str:
    primary = REGISTRY_ACTOR_NAME if name == REGISTRY_DATABASE_NAME else primary_actor_name(name)
    if primary != REGISTRY_ACTOR_NAME:
        await process.peers.registry_proxy().wake(name)
    seconds = limits.FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS
    return await make_actor_proxy(PrimaryMethods, process.peers.call, primary, seconds).replace_follower(
        follower, other
    )


def _check_follower_name(name: str) -> None:
    try:
        known = name.startswith("follower:") and parse_follower_number(name) >= 0
    except ValueError:
        known = False
    if not known:
        raise InvalidName(name, "followers are named follower:0, follower:1 and so on (see `raylite status`)")
