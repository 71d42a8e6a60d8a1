"""Makes a primary accept its own log as authoritative, after it has reported lost data or a cloned system."""

from __future__ import annotations

from contextlib import suppress

from raylite.protocol import limits
from raylite.protocol.errors import NotPrimary, Unavailable, Unreachable
from raylite.protocol.system import REGISTRY_ACTOR_NAME, REGISTRY_DATABASE_NAME, primary_actor_name
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.actors import PrimaryMethods
from raylite.runtime.ports.registry import GetOverview, RegistryClient, Wake
from raylite.runtime.ports.rpc import ActorMethodCaller, make_actor_proxy


async def resolve_log_conflicts(call: ActorMethodCaller, name: str, *, take_cold_storage: bool) -> list[str]:
    """Make a primary treat its own log as authoritative where its followers or cold storage disagree with it.

    Return a message for each action taken. After an error it is safe to call again.

    Args:
        call: Calls a method of a named actor, like `ray_calls.call`.
        name: The database, or `_registry` for the catalogue.
        take_cold_storage: Supersede a conflicting history in cold storage, instead of only reporting it.
    """
    actor = REGISTRY_ACTOR_NAME if name == REGISTRY_DATABASE_NAME else primary_actor_name(name)
    registry = RegistryClient(call)
    primary = make_actor_proxy(PrimaryMethods, call, actor, limits.RECOVERY_TIMEOUT_SECONDS)
    if actor != REGISTRY_ACTOR_NAME:
        await registry.perform(Wake(name))
    followers: tuple[str, ...] = ()
    with suppress(Unavailable):  # the catalogue itself may be the database that cannot open
        overview = await registry.perform(GetOverview(), limits.ACTOR_CALL_TIMEOUT_SECONDS)
        followers = tuple(one for one in overview.actors if one.startswith("follower:"))

    # The primary may be restarting.
    seconds = limits.ACTOR_START_TIMEOUT_SECONDS
    patience: dict[type[Exception], float] = {NotPrimary: seconds, Unreachable: seconds}
    done = await retry(lambda: primary.resolve_follower_conflicts(followers), patience)
    return [*done, *await retry(lambda: primary.resolve_cold_storage_conflict(take_cold_storage), patience)]
