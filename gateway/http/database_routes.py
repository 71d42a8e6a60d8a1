"""The REST endpoints that create, list, describe, update, delete and undelete databases."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated, Any, Final

from fastapi import Query
from starlette.requests import Request
from starlette.responses import Response

from raylite.client.moments import format_time_us
from raylite.gateway.http.access import Operation
from raylite.gateway.http.endpoints import DATABASE_LIST_URL_PATH, DATABASE_URL_PATH, EndpointRegistry
from raylite.gateway.http.envelope import Answered, success_response
from raylite.gateway.http.guard import access_of
from raylite.gateway.http.models import (
    AccountIdParameter,
    Database,
    DatabaseNameOrIdParameter,
    DatabaseSummary,
    NewDatabase,
    PageInfo,
    PartialUpdate,
    Undelete,
    Update,
)
from raylite.gateway.http.ports import DatabaseManager
from raylite.gateway.http.reading import (
    checked_new_database_name,
    format_database_uuid,
    normalize_database_name_or_id,
)
from raylite.policies.placement.location import REGIONAL, LocationRequest
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import InvalidName, ParameterError, Unavailable
from raylite.protocol.features.vectors import EXCLUDE_VECTOR_OBJECTS_SQL
from raylite.protocol.names import checked_region_name
from raylite.protocol.patterns import glob_for_names_containing

_COUNT_TABLES_SQL: Final = (
    "SELECT count(*) FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite~_%' ESCAPE '~' "
    f"AND {EXCLUDE_VECTOR_OBJECTS_SQL}"
)
_DETAIL_FIELDS_NEEDING_SQL_QUERY: Final = frozenset({"num_tables", "file_size"})

PageNumberParameter = Annotated[int, Query(ge=1, le=1_000_000, description="The page number, starting at 1.")]
PerPageParameter = Annotated[
    int, Query(ge=1, le=limits.HTTP_PAGE_MOST, description="The number of databases per page.")
]
ResponseFieldsParameter = Annotated[
    str, Query(description="Comma-separated names of the fields to return. Default: all fields.")
]


class DatabaseList(Answered[list[DatabaseSummary]]):
    """One page of the list of databases. Pages after the last database are empty."""

    result_info: PageInfo


class DatabaseRoutes:
    """The REST endpoints that manage databases."""

    def __init__(self, management: DatabaseManager) -> None:
        self._database_manager = management

    def register(self, endpoints: EndpointRegistry) -> None:
        """Register the endpoints that manage databases."""
        shown = Answered[Database]
        endpoints.add("GET", DATABASE_LIST_URL_PATH, self.list_databases, Operation.LIST, DatabaseList)
        endpoints.add("POST", DATABASE_LIST_URL_PATH, self.create_database, Operation.CREATE, shown)
        endpoints.add("GET", DATABASE_URL_PATH, self.get_database, Operation.DESCRIBE, shown)
        endpoints.add("PUT", DATABASE_URL_PATH, self.update_database, Operation.UPDATE, shown)
        endpoints.add("PATCH", DATABASE_URL_PATH, self.edit_database, Operation.UPDATE, shown)
        endpoints.add("DELETE", DATABASE_URL_PATH, self.delete_database, Operation.DELETE, Answered[None])
        endpoints.add(
            "POST", f"{DATABASE_URL_PATH}/undelete", self.undelete_database, Operation.UNDELETE, shown
        )

    async def list_databases(
        self,
        account: AccountIdParameter,
        page: PageNumberParameter = 1,
        per_page: PerPageParameter = limits.HTTP_PAGE,
        name: str = "",
    ) -> Response:
        """List databases.

        The list is sorted by name. The `name` parameter selects databases whose names contain that string.
        Requires the `read` scope for all databases.
        """
        found = await self._database_manager.list_page(
            glob_for_names_containing(name), (page - 1) * per_page, per_page
        )
        shown = [self._summary(one) for one in found.entries]
        info = {"count": len(shown), "page": page, "per_page": per_page, "total_count": found.total_matches}
        return success_response(shown, result_info=info)

    async def create_database(
        self, request: Request, account: AccountIdParameter, body: NewDatabase
    ) -> Response:
        """Create a database.

        Read replication defaults to `auto`. Requires the `admin` scope for all databases.
        """
        request.state.database = body.name
        where = LocationRequest.parse(body.durability, body.allowed_regions, body.jurisdiction)
        hint = _region_from_location_hint(body.primary_location_hint)
        mode = body.read_replication.mode if body.read_replication else "auto"
        created = await self._database_manager.create(checked_new_database_name(body.name), hint, mode, where)
        result = {**self._summary(created), "created_in_region": created.region.upper()}
        if created.allowed_regions or created.durability == REGIONAL:
            with suppress(Unavailable):  # the database exists in any case
                warning = (await (await self._database_manager.open(created.database_id)).info()).warning
                result |= {"warning": warning} if warning else {}
        return success_response(result)

    async def get_database(
        self,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        fields: ResponseFieldsParameter = "",
    ) -> Response:
        """Get the details of a database.

        The fields `num_tables` and `file_size` come from a query, which wakes a hibernating database. Use `fields` to
        omit them. Requires the `read` scope.
        """
        entry = await self._database_manager.lookup(normalize_database_name_or_id(database))
        return success_response(
            await self._fetch_database_details(
                entry, {one.strip() for one in fields.split(",") if one.strip()}
            )
        )

    async def update_database(
        self, account: AccountIdParameter, database: DatabaseNameOrIdParameter, body: Update
    ) -> Response:
        """Turn read replication on or off for a database.

        The body must contain `read_replication`. Requires the `admin` scope.
        """
        return await self._set_read_replication_mode(database, body.read_replication.mode)

    async def edit_database(
        self, account: AccountIdParameter, database: DatabaseNameOrIdParameter, body: PartialUpdate
    ) -> Response:
        """Update only the database settings that the request contains.

        The only setting is `read_replication`. Requires the `admin` scope.
        """
        mode = body.read_replication.mode if body.read_replication else ""
        return await self._set_read_replication_mode(database, mode)

    async def delete_database(
        self, account: AccountIdParameter, database: DatabaseNameOrIdParameter
    ) -> Response:
        """Delete a database.

        You can undelete the database for as long as cold storage retains its data. Requires the `admin` scope.
        """
        await self._database_manager.delete(normalize_database_name_or_id(database))
        return success_response(None)

    async def undelete_database(
        self,
        request: Request,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        body: Undelete | None = None,
    ) -> Response:
        """Recover a deleted database from cold storage.

        The recovered database has a new UUID, and its former UUID also continues to work. Requires the `admin` scope.
        With `new_name`, it requires that scope for all databases.
        """
        if body and body.new_name:
            await access_of(request).require(Operation.RENAME)
        name = checked_new_database_name(body.new_name) if body and body.new_name else ""
        return success_response(
            self._summary(
                await self._database_manager.undelete(normalize_database_name_or_id(database), name)
            )
        )

    async def _set_read_replication_mode(self, database: str, mode: str) -> Response:
        name = normalize_database_name_or_id(database)
        if mode:
            return success_response(
                self._summary(await self._database_manager.set_read_replication(name, mode))
            )
        return success_response(self._summary(await self._database_manager.lookup(name)))

    async def _fetch_database_details(self, entry: DatabaseEntry, fields: set[str]) -> dict[str, Any]:
        found = self._summary(entry)
        if not fields or fields & _DETAIL_FIELDS_NEEDING_SQL_QUERY:
            database = await self._database_manager.open(entry.database_id)
            counted = await database.prepare(_COUNT_TABLES_SQL).all()
            found["num_tables"] = counted.results[0]["count(*)"]
            found["file_size"] = counted.meta.size_after
        return {key: value for key, value in found.items() if key in fields} if fields else found

    def _summary(self, entry: DatabaseEntry) -> dict[str, Any]:
        jurisdiction = self._database_manager.jurisdiction_of(entry)
        return {
            "uuid": format_database_uuid(entry.database_id),
            "name": entry.name,
            "version": "production",
            "created_at": format_time_us(entry.created_at_unix_us),
            "running_in_region": entry.region.upper(),
            "read_replication": {"mode": "disabled" if entry.replication == "disabled" else "auto"},
            **({"jurisdiction": jurisdiction} if jurisdiction else {}),
        }


def _region_from_location_hint(hint: str | None) -> str:
    if not hint:
        return ""
    try:
        return checked_region_name(hint.lower())
    except InvalidName as error:
        raise ParameterError(error.summary) from error
