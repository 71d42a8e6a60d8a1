"""Sends operations to the registry, with the retries that their effect permits."""

from __future__ import annotations

from typing import Any, TypeVar

from raylite.client.admin.doubt import repeat_while_in_doubt
from raylite.client.runtime import Runtime
from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, NoQuorum, NotPrimary, Unreachable
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.registry import LookUp, WaitUntilReady
from raylite.runtime.ports.rpc import REGISTRY_MOVING_REASON, outcome_unknown_if_unreachable

ResultT = TypeVar("ResultT")


async def ask_registry(runtime: Runtime, operation: ops.Operation[ResultT]) -> ResultT:
    """Send a repeatable operation. Retry for a limited time while the registry is away or has no quorum."""
    assert operation.is_repeatable, "a retry would perform it twice"
    until = boottime() + limits.ACTOR_START_TIMEOUT_SECONDS
    registry = runtime.actor_client.registry
    return await retry(lambda: registry.perform(operation, max(0.1, until - boottime())), patience(runtime))


def patience(runtime: Runtime) -> dict[type[Exception], float]:
    """Return the errors of a registry that is away, and the seconds for which a read is repeated after them."""
    seconds = limits.ACTOR_START_TIMEOUT_SECONDS
    without_quorum = min(runtime.settings.config.query_seconds, seconds)
    return {NoQuorum: without_quorum, NotPrimary: without_quorum, Unreachable: seconds}


async def change_catalogue(runtime: Runtime, operation: ops.Operation[ResultT], subject: str) -> ResultT:
    """Send a user's change, and repeat it after a lost response if that is safe.

    Raises:
        OutcomeUnknown: `subject` may or may not have changed.
    """
    if not operation.is_repeatable:
        # A registry that has just responded to this read also responds to the change, even if it then moves.
        await ask_registry(runtime, WaitUntilReady())
    seconds = operation.seconds / 2 if operation.is_repeatable else 0.0
    return await repeat_while_in_doubt(
        lambda: _send_to_staying_registry(runtime, operation, subject), seconds
    )


async def _send_to_staying_registry(
    runtime: Runtime, operation: ops.Operation[ResultT], subject: str
) -> ResultT:
    """Wait for the successor of a registry that is moving. A read does the waiting, because it is safe to lose."""
    while True:
        with outcome_unknown_if_unreachable(subject):
            try:
                return await runtime.actor_client.registry.perform(operation)
            except Unreachable as error:
                if error.reason != REGISTRY_MOVING_REASON:
                    raise
        await ask_registry(runtime, WaitUntilReady())


def check_id(operation: ops.AdminOperation[Any], entry: DatabaseEntry) -> None:
    """Raise `DatabaseNotFound` if the operation was meant for an earlier database of the name."""
    if operation.database_id not in ("", entry.database_id):
        raise DatabaseNotFound(operation.database)


async def look_up(runtime: Runtime, operation: ops.AdminOperation[Any]) -> DatabaseEntry:
    """Return the entry of an operation's database."""
    entry = await ask_registry(runtime, LookUp(operation.database))
    check_id(operation, entry)
    return entry
