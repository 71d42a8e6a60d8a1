"""Follows the savepoints of a transaction that SAVEPOINT began, because releasing that savepoint commits."""

from __future__ import annotations

import hashlib

from raylite.actors.sqlite.control import Action, Control


class Savepoints:
    """The open savepoints of one connection. It is empty if something else began the transaction."""

    def __init__(self) -> None:
        self._names: list[bytes] = []

    def commits(self, control: Control) -> bool:
        """Return whether the statement releases the savepoint that began the transaction."""
        return control.action is Action.RELEASE and self._find(control) == 0

    def record(self, control: Control, *, began_transaction: bool) -> None:
        """Record a statement about a savepoint that has succeeded."""
        if not (self._names or began_transaction):
            return
        if control.action is Action.SAVEPOINT:
            self._names.append(_digest_name(control))
        elif (index := self._find(control)) is not None:
            del self._names[index if control.action is Action.RELEASE else index + 1 :]

    def clear(self) -> None:
        """Record the end of the transaction."""
        self._names.clear()

    def _find(self, control: Control) -> int | None:
        name = _digest_name(control)
        return next((at for at in reversed(range(len(self._names))) if self._names[at] == name), None)


def _digest_name(control: Control) -> bytes:
    """A name can be long. Like SQLite, this folds only ASCII letters."""
    return hashlib.sha256((control.savepoint or "").encode().upper()).digest()
