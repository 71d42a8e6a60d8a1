"""The REST endpoints for operations that D1 does not have, such as forks, placement and limits."""

from __future__ import annotations

from typing import Any, Literal

from msgspec.structs import replace
from pydantic import BaseModel, Field
from starlette.responses import Response

from raylite.client.database import AsyncDatabase, admin_operations
from raylite.gateway.http.access import Operation
from raylite.gateway.http.endpoints import DATABASE_URL_PATH, EndpointRegistry
from raylite.gateway.http.envelope import Answered, success_response
from raylite.gateway.http.error_text import strip_directories_from_paths
from raylite.gateway.http.models import AccountIdParameter, DatabaseNameOrIdParameter
from raylite.gateway.http.ports import DatabaseManager
from raylite.gateway.http.reading import (
    checked_new_database_name,
    format_database_uuid,
    normalize_database_name_or_id,
)
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.database_limits import MIN_MAX_BYTES
from raylite.protocol.names import checked_region_name


class Placement(BaseModel):
    """Whether a database runs in its own actors, or shares a host with other databases."""

    placement: Literal["auto", "dedicated", "shared"]


class Location(BaseModel):
    """The region of a database's primary, and where its followers run. An omitted field stays as it is."""

    region: str | None = None
    durability: Literal["multi-region", "region"] | None = None


class Limits(BaseModel, extra="forbid", strict=True):
    """The limits of a database. An omitted field stays as it is, and a null `max_bytes` removes the size limit."""

    max_bytes: int | None = Field(None, ge=MIN_MAX_BYTES, le=limits.DATABASE_BYTES)
    read_only: bool = False
    protected: bool = False


class NewFork(BaseModel):
    """The name of a fork, and the state to copy. The default is the current state."""

    name: str
    bookmark: str = ""
    placement: Literal["auto", "dedicated", "shared"] = "auto"


class OperationRoutes:
    """The endpoints behind the administrative methods of a handle that has a URL."""

    def __init__(self, management: DatabaseManager) -> None:
        self._management = management

    def register(self, endpoints: EndpointRegistry) -> None:
        """Register the endpoints."""
        for method, path, endpoint, operation in (
            ("GET", "status", self.get_status, Operation.DESCRIBE),
            ("GET", "time_travel/span", self.get_span, Operation.DESCRIBE),
            ("GET", "usage", self.get_usage, Operation.DESCRIBE),
            ("POST", "fork", self.fork, Operation.FORK),
            ("POST", "verify", self.verify, Operation.VERIFY),
            ("PUT", "placement", self.set_placement, Operation.SET_PLACEMENT),
            ("PUT", "location", self.set_location, Operation.SET_LOCATION),
            ("PATCH", "limits", self.set_limits, Operation.SET_LIMITS),
        ):
            endpoints.add(
                method, f"{DATABASE_URL_PATH}/{path}", endpoint, operation, Answered[dict[str, Any]]
            )

    async def get_status(self, account: AccountIdParameter, database: DatabaseNameOrIdParameter) -> Response:
        """Get the regions of a database and the status of its actors.

        The result has the fields of Python's `DatabaseInfo`. Requires the `read` scope.
        """
        info = await (await self._open(database)).info()
        actors = [replace(one, problems=_without_paths(one.problems)) for one in info.actors]
        return success_response(
            replace(info, actors=tuple(actors), move_problem=strip_directories_from_paths(info.move_problem))
        )

    async def get_span(self, account: AccountIdParameter, database: DatabaseNameOrIdParameter) -> Response:
        """Get the earliest and latest states that time travel can reach.

        The result has the fields of Python's `TimeSpan`. Requires the `read` scope.
        """
        return success_response(await (await self._open(database)).span())

    async def get_usage(
        self,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        since: str = "",
        until: str = "",
    ) -> Response:
        """Get the usage of a database by hour, region and role.

        `since` and `until` are times in ISO 8601 format. The result has the fields of Python's `Usage`. Requires the
        `read` scope.
        """
        return success_response(await (await self._open(database)).usage(since or None, until or None))

    async def fork(
        self, account: AccountIdParameter, database: DatabaseNameOrIdParameter, body: NewFork
    ) -> Response:
        """Create an independent copy of a database.

        The result has the fork's `name` and `uuid`. Requires the `admin` scope for all databases.
        """
        name = checked_new_database_name(body.name)
        bookmark = str(Bookmark.parse(body.bookmark)) if body.bookmark else None
        fork = await (await self._open(database)).fork(name, bookmark, placement=body.placement)
        return success_response({"name": name, "uuid": format_database_uuid(fork.executor.database_id)})

    async def verify(self, account: AccountIdParameter, database: DatabaseNameOrIdParameter) -> Response:
        """Compare a database with a copy that is rebuilt from cold storage.

        The result has the fields of Python's `Verified`. Requires the `admin` scope.
        """
        verified = await (await self._open(database)).verify()
        return success_response(replace(verified, problems=_without_paths(verified.problems)))

    async def set_placement(
        self, account: AccountIdParameter, database: DatabaseNameOrIdParameter, body: Placement
    ) -> Response:
        """Choose where a database runs.

        Placement isolates tenants from each other, so this requires the `admin` scope for all databases.
        """
        await (await self._open(database)).set_placement(body.placement)
        return success_response({"placement": body.placement})

    async def set_location(
        self, account: AccountIdParameter, database: DatabaseNameOrIdParameter, body: Location
    ) -> Response:
        """Start to move a database to another region, or to change its durability.

        The change is finished when `moving_to` in the database's status is empty. It can start processes on more
        nodes, so it requires the `admin` scope for all databases.
        """
        region = "" if body.region is None else checked_region_name(body.region)
        await admin_operations(await self._open(database)).relocate(region, body.durability or "")
        return success_response(body.model_dump())

    async def set_limits(
        self, account: AccountIdParameter, database: DatabaseNameOrIdParameter, body: Limits
    ) -> Response:
        """Limit the size of a database, make it read-only, or protect it.

        The result has all its limits. A tenant must not lift its own limits, so this requires the `admin` scope for all
        databases.
        """
        return success_response(
            await (await self._open(database)).set_limits(**body.model_dump(exclude_unset=True))
        )

    async def _open(self, database: str) -> AsyncDatabase:
        return await self._management.open(normalize_database_name_or_id(database))


def _without_paths(problems: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(map(strip_directories_from_paths, problems))
