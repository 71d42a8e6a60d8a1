"""Detects SQLAlchemy listeners with which one run of a project's code would differ from the next in the same process.

SQLAlchemy cannot list its listeners, so this module wraps the method that registers them.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import Any, Final

import sqlalchemy
from sqlalchemy.engine.events import ConnectionEvents, DialectEvents
from sqlalchemy.event import registry
from sqlalchemy.pool.events import PoolEvents

_is_recording: Final = ContextVar("raylite.is_recording_listeners", default=False)
_recorded: Final[set[Any]] = set()
"""The keys of the listeners that a second run would register again."""

_COUNTED_EVENTS: Final = {
    kind: [name for name in vars(kind) if not name.startswith("_") and name != "dispatch"]
    for kind in (ConnectionEvents, PoolEvents, DialectEvents)
}


def count_listeners(connection: sqlalchemy.Connection) -> tuple[int, ...]:
    """Return the number of listeners for each event of a connection, its pool and its dialect."""
    targets = (connection, connection.engine.pool, connection.dialect)
    return tuple(
        len(getattr(target.dispatch, name))
        for target, names in zip(targets, _COUNTED_EVENTS.values(), strict=True)
        for name in names
    )


@contextmanager
def recording_listeners() -> Generator[None]:
    """Record the block's listeners for all other events, such as those of mappers, sessions and tables."""
    token = _is_recording.set(True)
    try:
        yield
    finally:
        _is_recording.reset(token)


def has_leftover_listeners() -> bool:
    """Return whether a recorded listener is still registered, because its target has outlived the run."""
    if _recorded:
        gc.collect()  # a revision's own tables and classes are garbage by now
        _recorded.intersection_update([*registry._key_to_collection])
    return bool(_recorded)


_register: Final = registry._EventKey.listen


def _listen(self: Any, *arguments: Any, **options: Any) -> None:
    _register(self, *arguments, **options)
    is_counted = any(self.identifier in names for names in _COUNTED_EVENTS.values())
    if _is_recording.get() and not is_counted and _runs_for_each_database(sys._getframe(1)):
        _recorded.add(self._key)


registry._EventKey.listen = _listen  # type: ignore[method-assign]


def _runs_for_each_database(frame: FrameType | None) -> bool:
    """Return False for the frameworks' own listeners, and for those that the import of a module registers."""
    while frame is not None and frame.f_globals.get("__name__", "").startswith("sqlalchemy.event."):
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__name__", "").startswith(("sqlalchemy.", "alembic.")):
        return False
    while frame is not None and frame.f_globals.get("__package__") != __package__:
        module = sys.modules.get(
            frame.f_globals.get("__name__", "")
        )  # env.py and the revisions are not there
        if frame.f_code.co_name == "<module>" and module is not None and vars(module) is frame.f_globals:
            return False
        frame = frame.f_back
    return True
