"""Typed calls of other actors' methods."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Protocol, TypeVar, cast

from raylite.policies import limits
from raylite.policies.errors import Unreachable

T = TypeVar("T")

NOT_RUNNING: Final = "the actor is not running"
"""The reason of the `Unreachable` error for a name that no actor has. Such a call was never sent."""


class Call(Protocol):
    """Calls a method of a named actor. Raises the method's `Error`, or `Unreachable`."""

    def __call__(
        self, actor: str, method: str, /, *arguments: object, seconds: float = ...
    ) -> Awaitable[Any]:
        """Return the method's result within `seconds`."""


def remote(kind: Callable[..., T], call: Call, actor: str, seconds: float = limits.CALL_SECONDS) -> T:
    """Return a stand-in for an actor of the class `kind`, so that a type checker sees each call.

    Only the class's coroutine methods can be called, and only with positional arguments.
    """
    return cast("T", _Remote(call, actor, seconds))


def is_not_running(error: Unreachable) -> bool:
    """Return whether a call failed because no actor has the name."""
    return error.reason == NOT_RUNNING


class _Remote:
    def __init__(self, call: Call, actor: str, seconds: float) -> None:
        self._call, self._actor, self._seconds = call, actor, seconds

    def __getattr__(self, method: str) -> Callable[..., Awaitable[Any]]:
        return partial(self._call, self._actor, method, seconds=self._seconds)
