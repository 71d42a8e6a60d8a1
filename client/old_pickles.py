"""Loads the handles that releases 0.2.0 and 0.3.0 have pickled, which hold the attributes of internal objects.

`raylite._moved` leads the former modules of those objects here. Every such handle has one of them, so pickle imports
this module before it sets a handle's state. Each state is passed to today's constructor.

Those pickles also call the constructors of `HandleRouter`, `SessionExecutor`, `GatewayClient` and `GatewayRouter`. If
one of these changes, add an adapter here.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from raylite.client import pickles
from raylite.client.database import AsyncDatabase
from raylite.client.execution.executors import PrimaryExecutor
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.handle_router import HandleRouter, SystemReference
from raylite.client.handles import database_on
from raylite.client.sessions import AsyncSession
from raylite.client.statements import AsyncPast, AsyncStatement
from raylite.client.sync import Database, Past, Session, Statement

__all__ = ["HandleRouter", "SystemReference"]

State = Mapping[str, Any]


class DatabaseAdmin:
    """Takes the state of a handle's former administration, which follows from its router."""


GatewayAdmin = DatabaseAdmin
PrimaryAsker = PrimaryExecutor
SessionAsker = SessionExecutor


def _rebuild(cls: Any, build: Callable[[State], object]) -> None:
    cls.__setstate__ = lambda self, state: self.__dict__.update(vars(build(state)))


def _set_session_state(session: SessionExecutor, state: State) -> None:
    session.doubts = state["doubts"]
    session.recalls = state["recalls"]
    session.only_reads = state["_only_reads"]
    session.foreign_error = state["_foreign"]


pickles.register_url_kinds()
SessionExecutor.__setstate__ = _set_session_state  # type: ignore[attr-defined]
_rebuild(
    PrimaryExecutor,
    lambda old: PrimaryExecutor(
        old["router"], old["database_id"], old["seconds"], old["_at"], anywhere=not old["_primary"]
    ),
)
_rebuild(AsyncDatabase, lambda old: database_on(old["_router"], old["_asker"].database_id, old["seconds"]))
_rebuild(AsyncSession, lambda old: AsyncSession(old["_asker"]))
_rebuild(AsyncStatement, lambda old: AsyncStatement(old["_asker"], old["_text"]))
_rebuild(AsyncPast, lambda old: AsyncPast(old["_asker"], old["bookmark"]))
_rebuild(Database, lambda old: Database(old["_inner"]))
_rebuild(Session, lambda old: Session(old["_inner"], old["_seconds"]))
_rebuild(Statement, lambda old: Statement(old["_inner"], old["_seconds"]))
_rebuild(Past, lambda old: Past(old["_inner"], old["_seconds"]))
