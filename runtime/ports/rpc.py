"""Typed calls of actors' methods, by the actor's name."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Generator, Sequence
from functools import partial
from typing import Any, Final, Protocol, TypeVar, cast

from raylite.protocol import limits
from raylite.protocol.errors import OutcomeUnknown, Unreachable
from raylite.protocol.hosting import ActorNotHostedReply
from raylite.protocol.operations import Operation
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME

ActorT = TypeVar("ActorT")

REGISTRY_MOVING_REASON: Final = "it is moving to another node"
"""The registry has refused an operation before starting it."""
ACTOR_NOT_RUNNING_REASON: Final = "the actor is not running"
"""The reason in the `Unreachable` error for a call to an actor that does not exist. Such a call was never sent."""


class ActorMethodCaller(Protocol):
    """Calls a method of a named actor. Raises the method's `Error`, or `Unreachable`.

    The method may have run when the call raises `Unreachable`.
    """

    def __call__(
        self, actor: str, method: str, /, *arguments: object, seconds: float = ...
    ) -> Awaitable[Any]:
        """Call a method of the named actor and return its result. The call times out after `seconds`."""


def make_actor_proxy(
    kind: Callable[..., ActorT],
    call: ActorMethodCaller,
    actor: str,
    seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS,
) -> ActorT:
    """Return a proxy for an actor of the class or interface `kind`, so that a type checker sees each call.

    Only coroutine methods can be called, and only with positional arguments.
    """
    return cast("ActorT", _ActorProxy(call, actor, seconds))


class _ActorProxy:
    def __init__(self, call: ActorMethodCaller, actor: str, seconds: float) -> None:
        self._call = call
        self._name = actor
        self._timeout_seconds = seconds

    def __getattr__(self, method: str) -> Callable[..., Awaitable[Any]]:
        return partial(self._call, self._name, method, seconds=self._timeout_seconds)


def route_calls_through_process(call: ActorMethodCaller, process: str) -> ActorMethodCaller:
    """Return an `ActorMethodCaller` that reaches the guests of the named process, and that process itself."""

    async def call_guest(
        actor: str, method: str, /, *arguments: object, seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS
    ) -> Any:
        if actor == process:
            return await call(process, method, *arguments, seconds=seconds)
        try:
            result = await call(process, "call_guest", actor, method, *arguments, seconds=seconds)
        except Unreachable as error:
            if error.what != process:
                raise
            raise Unreachable(actor, error.reason) from error
        if isinstance(result, ActorNotHostedReply):
            raise Unreachable(actor, ACTOR_NOT_RUNNING_REASON)
        return result

    return call_guest


def is_actor_not_running_error(error: Unreachable) -> bool:
    """Return whether a call failed because no actor has the name."""
    return error.reason == ACTOR_NOT_RUNNING_REASON


@contextlib.contextmanager
def outcome_unknown_if_unreachable(name: str) -> Generator[None]:
    """Convert `Unreachable` into `OutcomeUnknown` in a block that asks an actor to change the database `name`.

    The actor may have made the change although no response arrived.
    """
    try:
        yield
    except Unreachable as error:
        raise OutcomeUnknown(
            name, f"raylite could not confirm the requested change ({error.summary})"
        ) from error


def operation_in_call(arguments: Sequence[object]) -> Operation[Any] | None:
    """Return the operation that a call carries to the registry, directly or through the standby."""
    return arguments[-1] if arguments and isinstance(arguments[-1], Operation) else None


def request_display_name(method: str, arguments: Sequence[object]) -> str:
    """Return how an error message names a call: by its operation, if it has one."""
    operation = operation_in_call(arguments)
    return repr(operation.operation_id() if operation else method)


def actor_display_name(actor: str) -> str:
    """Return how an error message names an actor. Names such as `primary:shop` are unchanged."""
    return {REGISTRY_ACTOR_NAME: "the registry", ROUTING_ACTOR_NAME: "the routing actor"}.get(actor, actor)
