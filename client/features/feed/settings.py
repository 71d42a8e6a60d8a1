"""Reads and changes the settings of a change feed."""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

from raylite.client.execution.conversion import type_name
from raylite.client.execution.executors import QueryExecutor
from raylite.client.features.feed.snapshot import read_feed_state
from raylite.protocol import limits
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.feed import ALTER_FEED_SQL, FeedSettings, FeedSettingsChange
from raylite.protocol.json_encoding import make_json_encodable
from raylite.protocol.query import Mode, Statement
from raylite.router.query.write import RevocableWritePermit


@make_json_encodable
class FeedInfo(msgspec.Struct, frozen=True):
    """The settings and state of a database's change feed, returned by `Database.change_feed`.

    Attributes:
        tables: The tables whose changes are recorded.
        absent: The former names of dropped or renamed tables. A table that takes such a name joins the feed.
        keep_seconds: The age at which changes are trimmed.
        keep_bytes: The size above which the oldest changes are trimmed.
        size_bytes: The approximate size of the changes that are kept.
        cursor: The cursor of the feed's current end, or None if the feed was never enabled.
    """

    tables: tuple[str, ...]
    absent: tuple[str, ...]
    keep_seconds: float
    keep_bytes: int
    size_bytes: int
    cursor: str | None


async def read_feed_info(executor: QueryExecutor, seconds: float | None = None) -> FeedInfo:
    """Read the change feed's settings, size and end cursor."""
    settings, cursor, size = await read_feed_state(executor, seconds) or (FeedSettings(), None, 0)
    tables = tuple(one.name for one in settings.tables)
    return FeedInfo(tables, settings.absent, settings.keep_seconds, settings.keep_bytes, size, cursor)


async def alter_change_feed_settings(
    executor: QueryExecutor,
    alteration: FeedSettingsChange,
    seconds: float | None,
    permit: RevocableWritePermit | None = None,
) -> None:
    """Change the settings of a database's change feed, by sending an ordinary write to the primary."""
    statement = Statement(ALTER_FEED_SQL, (msgspec.json.encode(alteration).decode(),))
    await executor.run_query(Mode.RUN, (statement,), seconds, permit)


def validate_table_names(names: Sequence[object]) -> tuple[str, ...]:
    """Return the names, or raise `ParameterError` if one cannot be the name of a table."""
    for name in names:
        if not isinstance(name, str):
            raise ParameterError(
                f"a table's name must be a string, not {type_name(name)}",
                "Pass each name as its own argument.",
            )
        if "\0" in name or name.encode(errors="replace").decode() != name:
            raise ParameterError(f"{name!r} is not a valid name for a table")
    return tuple(map(str, names))


def build_retention_change(keep_seconds: object, keep_bytes: object) -> FeedSettingsChange:
    """Build the `FeedSettingsChange` that sets the change feed's retention limits.

    Raise `ParameterError` if a limit is negative or is not a finite number.
    """
    seconds = _validate_retention_limit("keep_seconds", keep_seconds)
    size = _validate_retention_limit("keep_bytes", keep_bytes)
    return FeedSettingsChange(
        keep_seconds=seconds, keep_bytes=None if size is None else int(min(size, limits.DATABASE_BYTES))
    )


def _validate_retention_limit(name: str, value: object) -> float | None:
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
        raise ParameterError(f"{name} must be a finite number that is not negative, not {value!r}")
    return min(value, 1e15)
