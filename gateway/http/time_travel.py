"""The Time Travel endpoints, which find the bookmark of a past time and restore a database."""

from __future__ import annotations

from typing import Annotated

from fastapi import Query
from starlette.responses import Response

from raylite.client.database import AsyncDatabase
from raylite.client.moments import describe_point_in_time, parse_bookmark_or_none, parse_time_us
from raylite.gateway.http.endpoints import EndpointRegistry
from raylite.gateway.http.envelope import Answered, success_response
from raylite.gateway.http.models import AccountIdParameter, DatabaseNameOrIdParameter, Moment, Restored
from raylite.gateway.http.ports import DatabaseManager
from raylite.gateway.http.reading import normalize_database_name_or_id
from raylite.policies.session import FIRST_PRIMARY
from raylite.protocol import operations as ops
from raylite.protocol.errors import OutcomeUnknown, ParameterError, Unreachable

TimestampParameter = Annotated[str, Query(description="An ISO 8601 time, such as 2026-01-31T12:00:00Z.")]
BookmarkParameter = Annotated[
    str, Query(alias="bookmark", description="The bookmark to restore the database to.")
]


class TimeTravelRoutes:
    """The `time_travel/bookmark` and `time_travel/restore` endpoints."""

    def __init__(self, management: DatabaseManager) -> None:
        self._database_manager = management

    def register(self, endpoints: EndpointRegistry) -> None:
        endpoints.add_operation(ops.GetBookmark, self.get_bookmark, Answered[Moment])
        endpoints.add_operation(ops.Restore, self.restore, Answered[Restored])

    async def get_bookmark(
        self,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        timestamp: TimestampParameter = "",
    ) -> Response:
        """Get the current bookmark of a database, or its bookmark at a past time.

        With `timestamp`, the bookmark identifies the last write at or before that time. Requires the `read` scope.
        """
        opened = await self._database_manager.open(normalize_database_name_or_id(database))
        if not timestamp:
            return success_response({"bookmark": await _fetch_current_bookmark(opened)})
        parse_time_us(timestamp)
        return success_response({"bookmark": (await opened.at(timestamp)).bookmark})

    async def restore(
        self,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        given: BookmarkParameter = "",
        timestamp: TimestampParameter = "",
    ) -> Response:
        """Restore a database to a bookmark or a past time.

        Send either `bookmark` or `timestamp`. The restore is a single write. To undo it, restore the database to the
        `previous_bookmark` in the response. Requires the `admin` scope.
        """
        moment = _checked_bookmark_or_timestamp(given, timestamp)
        opened = await self._database_manager.open(normalize_database_name_or_id(database))
        restored = await opened.restore(moment)
        message = (
            f"Restored the database to {describe_point_in_time(moment)}. To undo "
            f"this, restore it to bookmark {restored.undo}."
        )
        return success_response(
            {"bookmark": restored.bookmark, "previous_bookmark": restored.undo, "message": message}
        )


def _checked_bookmark_or_timestamp(bookmark: str, timestamp: str) -> str:
    if bool(bookmark) == bool(timestamp):
        raise ParameterError("a restore requires either `bookmark` or `timestamp`, but not both")
    if bookmark and parse_bookmark_or_none(bookmark) is None:
        raise ParameterError(f"{bookmark[:80]!r} is not a valid bookmark")
    if timestamp:
        parse_time_us(timestamp)
    return bookmark or timestamp


async def _fetch_current_bookmark(database: AsyncDatabase) -> str:
    session = database.with_session(FIRST_PRIMARY)
    try:
        await session.prepare("SELECT 1").run()
    except OutcomeUnknown as error:
        raise Unreachable(
            f"cannot read the current bookmark of database {database.name!r}", error.reason
        ) from error
    return session.bookmark
