"""Follower actors, and databases that have lost too many of them, as those who run a system see to them."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raylite.actors.ports.actors import PrimaryMethods
from raylite.actors.ports.listing import list_databases
from raylite.actors.ports.rpc import remote
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import DatabaseNotFound, Error, InvalidName
from raylite.policies.rebuilt import RebuiltDatabase
from raylite.policies.system import REGISTRY, REGISTRY_DATABASE, follower_number, primary_name
from raylite.router import backends
from raylite.router.client.process import process
from raylite.router.execution.background import background

Done = Callable[[int, int], None]
"""Called with how many databases are seen to, and of how many."""


def replace_follower(follower: str, other: str = "", done: Done | None = None) -> dict[str, str]:
    """Puts another follower in this one's place in every database of the system, one after the other.

    Returns which one took the place, by the name of the database; those where it had none are missing. other: who is
    to come, "" for whom the placement policy chooses. Writes go on meanwhile; a newcomer that misses much takes long.
    Databases that are asleep and have it as a follower are woken.
    Raises `InvalidName` for what is no follower of the system's; and once all databases were tried the first error of
    one: `NotAllowed` if `other` is a member already, `Unreachable` if nobody can take the place or a primary does not
    answer. What was done stays, and it can be called again.
    """
    for name in (follower, other or follower):
        _check(name)
    databases = background.run(_databases(follower))
    return _replace_all([(name, follower) for name in databases], other, done)


def rebalance(done: Done | None = None) -> dict[str, str]:
    """Take the nodes that raylite can use, and spread each database's followers over them, one move at a time.

    Return the new members by database name. Raises as `replace_follower` does.
    """
    for follower in background.run(process.peers.registry(limits.START_SECONDS).take_nodes(), seconds=None):
        background.run(process.peers.call(follower, "endpoint", seconds=limits.START_SECONDS), seconds=None)
    crowded = background.run(process.peers.registry(limits.START_SECONDS).crowded())
    return _replace_all([(name, one) for name, followers in crowded.items() for one in followers], "", done)


def _replace_all(work: Sequence[tuple[str, str]], other: str, done: Done | None) -> dict[str, str]:
    """Replaces a follower in a database for each of these pairs, the first error comes last; who came, by database."""
    replaced: dict[str, str] = {}
    failures: list[Error] = []
    for index, (name, follower) in enumerate(work, 1):
        try:
            newcomer = background.run(_replace(name, follower, other), seconds=None)
        except DatabaseNotFound:  # it was deleted meanwhile
            pass
        except Error as error:
            failures.append(error)
        else:
            before = f"{replaced[name]}, " if name in replaced else ""
            replaced |= {name: f"{before}{newcomer}"} if newcomer else {}
        if done is not None:
            done(index, len(work))
    if failures:
        raise failures[0]
    return replaced


def recover(name: str, gone: Sequence[str] = ()) -> RebuiltDatabase:
    """Rebuilds a database that has lost its quorum of followers; returns up to which bookmark. Others go on.

    It then has all that cold storage and the longest log that is left have; what else was acknowledged is lost.
    gone: followers that are lost for good. Raises `DatabaseNotFound`, `InvalidName`, `NotAllowed` while a quorum holds
    it or may do so, `Unreachable` if cold storage is away: then nothing has changed.
    """
    for one in gone:
        _check(one)
    return background.run(
        process.peers.registry(limits.RECOVERY_SECONDS).recover(name, tuple(gone)), seconds=None
    )


async def _databases(follower: str) -> list[str]:
    """The names of all databases that may have it as a follower, the registry's own first."""
    overview = await process.peers.registry(limits.START_SECONDS).overview()
    # The overview omits a replaced follower whose node is gone.
    if follower not in overview.actors and follower not in await backends.ray().followers():
        raise InvalidName(follower, "there is no such follower (`raylite status` lists the followers)")
    entries = await list_databases(process.peers.call, seconds=limits.START_SECONDS)
    asked = [one for one in entries if not one.asleep or _has(one, follower)]
    return [REGISTRY_DATABASE, *(one.name for one in asked if one.members)]  # the others are only begun


def _has(entry: DatabaseEntry, follower: str) -> bool:
    return entry.members is not None and any(one.follower == follower for one in entry.members.everyone)


async def _replace(name: str, follower: str, other: str) -> str:
    primary = REGISTRY if name == REGISTRY_DATABASE else primary_name(name)
    if primary != REGISTRY:
        await process.peers.registry().wake(name)
    seconds = limits.REPLACING_SECONDS + limits.CALL_SECONDS
    return await remote(PrimaryMethods, process.peers.call, primary, seconds).replace_follower(
        follower, other
    )


def _check(name: str) -> None:
    try:
        known = name.startswith("follower:") and follower_number(name) >= 0
    except ValueError:
        known = False
    if not known:
        raise InvalidName(name, "followers are named follower:0, follower:1 and so on (see `raylite status`)")
