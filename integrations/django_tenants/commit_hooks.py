"""Makes `transaction.on_commit` wait for the transaction around it, and run its callback in the caller's tenant."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from django.db.backends.base.base import BaseDatabaseWrapper

from raylite.integrations.django_tenants.blocks import Block
from raylite.integrations.django_tenants.current import current_tenant, enclosing_visits, visiting

_django_on_commit: Final = BaseDatabaseWrapper.on_commit


class _Callback:
    """Runs a function in a tenant. It stands in for the function in the lists of `captureOnCommitCallbacks`."""

    def __init__(self, function: Callable[[], object], name: str | None) -> None:
        self.__wrapped__ = function
        self._name = name

    def __call__(self) -> object:
        with visiting(self._name):
            return self.__wrapped__()

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __eq__(self, other: object) -> bool:
        return self.__wrapped__ == (other.__wrapped__ if isinstance(other, _Callback) else other)

    def __hash__(self) -> int:
        return hash(self.__wrapped__)

    def __repr__(self) -> str:
        return repr(self.__wrapped__)


def _on_commit(self: BaseDatabaseWrapper, func: Callable[[], object], robust: bool = False) -> None:
    if callable(func):  # Django reports anything else
        func = _Callback(func, current_tenant())
    visits = enclosing_visits()
    with Block(next((one for one in visits if one.in_transaction(self)), visits[0])):
        _django_on_commit(self, func, robust)


def bind_commit_hooks() -> None:
    """Replace `on_commit` of every backend, because a transaction of a shared database can span tenants' blocks."""
    BaseDatabaseWrapper.on_commit = _on_commit  # type: ignore[method-assign]
