"""The request and response models of Cloudflare's API for D1.

Their docstrings appear in the OpenAPI document.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from fastapi import Path
from pydantic import BaseModel, FailFast, Field

from raylite.protocol import limits
from raylite.protocol.names import MAX_REGION_NAME_CHARACTERS

AccountIdParameter = Annotated[
    str, Path(description="Any value. raylite has no accounts and ignores this parameter.")
]
DatabaseNameOrIdParameter = Annotated[str, Path(description="The name or UUID of the database.")]
Bookmark = str


class Sql(BaseModel):
    """A SQL string of one or more statements. `params` are bound to the last statement."""

    sql: str
    params: list[Any] | None = None


class Batch(BaseModel):
    """Several SQL strings that run in one transaction."""

    batch: Annotated[list[Sql], FailFast(), Field(max_length=limits.BATCH_STATEMENTS)]


class Timings(BaseModel):
    """The execution time of a statement, in milliseconds."""

    sql_duration_ms: float


class Meta(BaseModel):
    """Statistics of an import, and the actor that ran it. `rows_read` and `rows_written` are estimates."""

    served_by: str
    served_by_region: str
    served_by_primary: bool
    duration: float
    changes: int
    last_row_id: int
    changed_db: bool
    size_after: int
    rows_read: int
    rows_written: int


class QueryMeta(Meta):
    """Statistics of a statement, and the actor that ran it. `rows_read` and `rows_written` are estimates."""

    timings: Timings
    total_attempts: int


class QueryResult(BaseModel):
    """The result of one statement, with each row as an object."""

    success: Literal[True]
    results: list[dict[str, Any]]
    meta: QueryMeta


class Table(BaseModel):
    """Column names, and rows as arrays of values in the same order."""

    columns: list[str]
    rows: list[list[Any]]


class RawResult(BaseModel):
    """The result of one statement, with each row as an array."""

    success: Literal[True]
    results: Table
    meta: QueryMeta


class ReadReplication(BaseModel):
    """The read replication setting. With `auto`, raylite runs read replicas. With `disabled`, it runs none."""

    mode: Literal["auto", "disabled"]


class NewDatabase(BaseModel):
    """A request to create a database.

    `primary_location_hint` names the region for the primary. `jurisdiction` names a set of regions that the operator
    has defined, and takes precedence over the hint. `allowed_regions`, `durability`, `placement`, `replication` and
    `limits` are raylite's own. `replication` can list regions, and `read_replication` takes precedence over it.
    `limits` has the fields of the `limits` route.
    """

    name: str
    primary_location_hint: Annotated[str, Field(max_length=MAX_REGION_NAME_CHARACTERS)] | None = None
    jurisdiction: str | None = None
    allowed_regions: list[str] | None = None
    durability: Literal["multi-region", "region"] | None = None
    placement: Literal["auto", "dedicated", "isolated", "shared"] = "auto"
    replication: Annotated[str, Field(max_length=1000)] = "auto"
    read_replication: ReadReplication | None = None
    limits: dict[str, object] | None = None


class Update(BaseModel):
    """The new settings of a database."""

    read_replication: ReadReplication


class PartialUpdate(BaseModel):
    """The settings to change. Omitted settings keep their values."""

    read_replication: ReadReplication | None = None


class Undelete(BaseModel):
    """A request to recover a deleted database. Without `new_name`, the database keeps its former name."""

    new_name: str | None = None


class DatabaseSummary(BaseModel):
    """One entry in the list of databases."""

    uuid: str
    name: str
    version: Literal["production"]
    created_at: str
    running_in_region: str
    read_replication: ReadReplication
    jurisdiction: str | None = None
    details: dict[str, Any] | None = None


class Database(BaseModel):
    """The details of a database. If the request sets `fields`, only those fields are present."""

    uuid: str | None = None
    jurisdiction: str | None = None
    warning: str | None = None
    name: str | None = None
    version: Literal["production"] | None = None
    created_at: str | None = None
    num_tables: int | None = None
    file_size: int | None = None
    running_in_region: str | None = None
    created_in_region: str | None = None
    read_replication: ReadReplication | None = None
    details: dict[str, Any] | None = None


class PageInfo(BaseModel):
    """Pagination details: `count` entries are on this page, and `total_count` entries are on all pages."""

    count: int
    page: int
    per_page: int
    total_count: int


class Moment(BaseModel):
    """A bookmark that identifies a point in a database's history."""

    bookmark: Bookmark


class Restored(BaseModel):
    """The result of a restore. To undo the restore, restore the database to `previous_bookmark`."""

    bookmark: Bookmark
    previous_bookmark: Bookmark
    message: str


class DumpOptions(BaseModel):
    """The parts of the database to export. By default, the export has the schema and data of all tables."""

    no_schema: bool = False
    no_data: bool = False
    tables: Annotated[list[str], FailFast()] = []


class ExportBody(BaseModel):
    """A request to start an export. To poll instead, set `current_bookmark` to the export's `at_bookmark`.

    `at` is a bookmark or a time. It selects an earlier state, and needs the `admin` scope. D1 does not have it.
    """

    output_format: Literal["polling"]
    dump_options: DumpOptions | None = None
    current_bookmark: str | None = None
    at: str | None = None


class ExportedFile(BaseModel):
    """The download URL of a completed export.

    The URL requires no token and expires an hour after its last use. After the first download, the gateway can remove
    the file earlier to free space for other exports.
    """

    filename: str
    signed_url: str


class ExportState(BaseModel):
    """The progress of an export. `at_bookmark` identifies the export for polling."""

    success: Literal[True]
    type: Literal["export"]
    status: Literal["active", "complete", "error"]
    at_bookmark: str
    messages: list[str]
    error: str | None = None
    result: ExportedFile | None = None


class Init(BaseModel):
    """A request for an upload URL. `etag` is the MD5 of the file, in hexadecimal."""

    action: Literal["init"]
    etag: Annotated[str, Field(pattern="^[0-9a-fA-F]{32}$")]


class Ingest(BaseModel):
    """A request to apply an uploaded file. `filename` comes from the response to `init`."""

    action: Literal["ingest"]
    etag: Annotated[str, Field(pattern="^[0-9a-fA-F]{32}$")]
    filename: str


class Poll(BaseModel):
    """A request for the progress of an import. Set `current_bookmark` to the import's `at_bookmark`."""

    action: Literal["poll"]
    current_bookmark: str


ImportBody = Annotated[Init | Ingest | Poll, Field(discriminator="action")]


class UploadPlace(BaseModel):
    """The URL to upload the file to with `PUT`. The URL requires no token."""

    filename: str
    upload_url: str


class ImportResult(BaseModel):
    """The result of a completed import."""

    final_bookmark: Bookmark
    num_queries: int
    meta: Meta


class ImportState(BaseModel):
    """The progress of an import. `at_bookmark` identifies the import for polling."""

    success: Literal[True]
    type: Literal["import"]
    status: Literal["active", "complete", "error"]
    at_bookmark: str
    messages: list[str]
    errors: list[str] = []
    error: str | None = None
    result: ImportResult | None = None


class GraphqlBody(BaseModel):
    """A GraphQL query of the analytics datasets."""

    query: str
    operationName: str | None = None
    variables: dict[str, Any] | None = None


class GraphqlAnswer(BaseModel):
    """Query statistics in `data`, or the reason for a failure in `errors`."""

    data: dict[str, Any] | None
    errors: list[dict[str, str]] | None
