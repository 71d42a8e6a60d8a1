"""The requests that raylite adds to Hrana's pipelines for its own client (docs/internals/hrana.md).

They use no state of a stream, so any gateway can serve any of them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any, ClassVar, Final, Self, cast

import msgspec

from raylite.protocol import cursor, limits
from raylite.protocol.errors import ParameterError
from raylite.protocol.features import transfer
from raylite.protocol.hrana.messages import Column, encode_columns
from raylite.protocol.hrana.values import Argument, TypedValue, decode_values, encode_values
from raylite.protocol.query import (
    Answer,
    LongPollOptions,
    Mode,
    Query,
    Rows,
    SpeculativeQuery,
    Statement,
    StatementMeta,
    Value,
)

WRITE_HEADER: Final = "x-raylite-write"
"""Marks a large request that may wait for the write lock, so that it can wait before the gateway has read it."""

_Seconds = Annotated[float, msgspec.Meta(ge=0, le=sys.float_info.max)]
_Integer = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_ShortText = Annotated[str, msgspec.Meta(max_length=256)]
_ShortBytes = Annotated[bytes, msgspec.Meta(max_length=64)]
_encode_arguments: Final = cast("Callable[[Iterable[Value]], list[Argument]]", encode_values)
"""An `Argument` has the JSON of a `TypedValue`, and differs only in how it is decoded."""


class Open(msgspec.Struct, tag="raylite_open"):
    """Looks up the database. `locate` also asks for its actors. Either option wakes the database."""

    locate: bool = False
    primary_region: bool = False


class Opened(msgspec.Struct, tag="raylite_open"):
    """The database, the gateway's region, and the settings that a client needs. `actors` are nearest first."""

    name: str
    database_id: str
    region: str
    settings: dict[str, Any]
    primary: str = ""
    actors: list[str] = []
    primary_region: str = ""
    protocol: int = 0


CLIENT_SETTINGS: Final = (
    "query_seconds",
    "max_query_seconds",
    "transaction_seconds",
    "transaction_idle_seconds",
    "result_rows",
    "result_bytes",
)


class QueryStmt(msgspec.Struct, omit_defaults=True):
    """Hrana's statement with the options of a `Statement`."""

    sql: str
    args: list[Argument] = []
    arg_rows: list[list[Argument]] = []
    batch_bytes: _Count = 0
    raw_text: bool = False
    internal: bool = False
    tables: Annotated[tuple[str, ...], msgspec.Meta(max_length=limits.FEED_TABLES)] = ()
    switched_pragmas: Annotated[tuple[_ShortText, ...], msgspec.Meta(max_length=8)] = ()

    @classmethod
    def from_statement(cls, one: Statement) -> Self:
        return cls(
            one.sql, _encode_arguments(one.params), [*map(_encode_arguments, one.rows)], one.batch_bytes,
            one.raw_text, one.is_own, one.tables, one.switched_pragmas,
        )  # fmt: skip

    def decode_arguments(self) -> tuple[tuple[Value, ...], tuple[tuple[Value, ...], ...]]:
        """Return `Statement.params` and `Statement.rows`."""
        return decode_values(self.args), tuple(map(decode_values, self.arg_rows))


class Watch(msgspec.Struct):
    """The options of a long poll. See `LongPollOptions`."""

    after: _ShortText
    digest: _ShortBytes
    wait_seconds: _Seconds
    query_seconds: _Seconds


class RunQuery(msgspec.Struct, tag="raylite_query", omit_defaults=True):
    """One attempt at a `Query`, which describes the fields. `query_id` is any text, and `Cancel` repeats it."""

    stmt_class: ClassVar[type[QueryStmt]] = QueryStmt

    database_id: _ShortText
    mode: Mode
    stmts: list[QueryStmt]
    seconds: _Seconds
    query_id: _ShortText
    bookmark: _ShortText = ""
    primary: bool = False
    at: _ShortText = ""
    key: _ShortBytes = b""
    since: _ShortText = ""
    repeated: bool = False
    traceparent: _ShortText = ""
    transaction: _ShortBytes = b""
    step: _Count = 0
    speculative: bool = False
    read_only: bool = False
    expect_read: bool = False
    last_rowid_and_changes: tuple[_Integer, _Integer] | None = None
    watch: Watch | None = None
    transaction_seconds: _Seconds = 0.0
    replica: _ShortText = ""

    @classmethod
    def from_query(cls, query: Query, query_id: str) -> Self:
        stmts = [*map(cls.stmt_class.from_statement, query.statements)]
        return cls(
            query.database, query.mode, stmts, query.seconds, query_id, query.bookmark, query.primary, query.at,
            query.key, query.since, query.repeated, query.trace, query.transaction, query.step,
            isinstance(query, SpeculativeQuery), query.only_reads, query.expect_read, query.recalls,
            Watch(*msgspec.structs.astuple(query.watch)) if query.watch else None, query.transaction_seconds,
            query.replica,
        )  # fmt: skip

    def to_query(self, number: int, max_seconds: float) -> Query:
        """Decode the query, and limit its timeouts. Raise `ParameterError` if a value is malformed."""
        statements = [
            Statement(
                one.sql, *one.decode_arguments(),
                min(one.batch_bytes, limits.CURSOR_BATCH_BYTES), one.raw_text, one.internal, one.tables,
                one.switched_pragmas, max_values=limits.HRANA_RESULT_VALUES,
            )
            for one in self.stmts
        ]  # fmt: skip
        poll = None
        if watch := self.watch:
            poll = LongPollOptions(
                watch.after, watch.digest, watch.wait_seconds, min(watch.query_seconds, max_seconds)
            )
            max_seconds += limits.LIVE_QUERY_LONG_POLL_SECONDS
        return (SpeculativeQuery if self.speculative and self.transaction else Query)(
            self.database_id, self.mode, tuple(statements), self.bookmark, min(self.seconds, max_seconds),
            primary=self.primary, at=self.at, key=self.key, since=self.since, repeated=self.repeated, number=number,
            trace=self.traceparent, transaction=self.transaction, step=self.step, only_reads=self.read_only,
            recalls=self.last_rowid_and_changes, expect_read=self.expect_read, watch=poll,
            transaction_seconds=self.transaction_seconds, replica=self.replica,
        )  # fmt: skip


class QueryResult(msgspec.Struct):
    """Hrana's result of a statement, with the rest of `StatementMeta`."""

    cols: list[Column]
    rows: list[list[TypedValue]]
    affected_row_count: int
    last_insert_rowid: str
    query_duration_ms: float
    rows_read: int | None
    rows_written: int | None
    total_changes: int
    changed_db: bool
    size_after: int

    @classmethod
    def from_rows(cls, result: Rows, rows: Any) -> QueryResult:
        """Encode a statement's result. `rows` are its rows as Hrana's values, or as encoded JSON."""
        meta = result.meta
        return cls(
            encode_columns(result.columns, result.declared_types), rows,
            meta.own_changes, str(meta.last_row_id), meta.duration_ms, meta.rows_read, meta.rows_written,
            meta.changes, meta.changed_db, meta.size_after,
        )  # fmt: skip

    def to_rows(self) -> Rows:
        meta = StatementMeta(
            self.query_duration_ms, self.total_changes, int(self.last_insert_rowid), self.changed_db,
            self.size_after, self.rows_read, self.rows_written, self.affected_row_count,
        )  # fmt: skip
        names = tuple(one.name for one in self.cols)
        types = tuple(one.decltype for one in self.cols)
        return Rows(names, [*map(decode_values, self.rows)], meta, types)


class QueryResponse(msgspec.Struct, tag="raylite_query", omit_defaults=True):
    """An `Answer`, or with `needs_writer` the request to send an expected read again as a write."""

    results: list[QueryResult] = []
    bookmark: str = ""
    served_by: str = ""
    region: str = ""
    primary: bool = False
    wrote: bool = False
    cursor: str = ""
    next_poll_bookmark: str = ""
    needs_writer: bool = False
    has_deferred_violation: bool = False

    @classmethod
    def from_answer(cls, answer: Answer, results: list[QueryResult]) -> QueryResponse:
        """Encode an answer, given its encoded results."""
        return cls(
            results, answer.bookmark, answer.served_by, answer.region,
            answer.primary, answer.wrote, answer.cursor, answer.next_poll_bookmark,
            has_deferred_violation=answer.has_deferred_violation,
        )  # fmt: skip

    def to_answer(self) -> Answer:
        return Answer(
            [one.to_rows() for one in self.results], self.bookmark, self.served_by, self.region, self.primary,
            self.wrote, self.cursor, self.next_poll_bookmark, self.has_deferred_violation,
        )  # fmt: skip


class Cancel(msgspec.Struct, tag="raylite_cancel"):
    """Interrupts a query that was sent with the same token. The response is the same message."""

    query_id: _ShortText


TRANSFER_MESSAGES: Final[dict[str, type[msgspec.Struct]]] = {
    "fetch_cursor": cursor.FetchCursorBatchRequest,
    "keep_cursor": cursor.CursorKeepaliveRequest,
    "close_cursor": cursor.CloseCursorRequest,
    "cursor_batch": cursor.CursorBatch,
    "start_export": transfer.StartExportRequest,
    "read_export": transfer.ReadExportPartRequest,
    "export_part": transfer.ExportedFilePart,
    "start_import": transfer.StartImportUploadRequest,
    "upload_import": transfer.UploadImportPartRequest,
    "run_import": transfer.RunImportRequest,
    "poll_import": transfer.ImportProgressRequest,
    "import_progress": transfer.ImportProgress,
    "imported": transfer.ImportCommittedReply,
    "opened": transfer.TransferOpenedReply,
    "close": transfer.CloseTransferRequest,
}
_TRANSFER_KINDS: Final = {message: kind for kind, message in TRANSFER_MESSAGES.items()}
_RESULTS_FIELD: Final = "statement_results"


class Transfer(msgspec.Struct, tag="raylite_transfer", omit_defaults=True):
    """A request of a cursor, import or export for one of the database's actors, or its response.

    `kind` is a key of `TRANSFER_MESSAGES`, or "" for an empty response. `fields` are that message's fields by name.
    """

    kind: str = ""
    fields: dict[str, str | int | float | bool | None] = {}
    results: list[QueryResult] = []
    actor: _ShortText = ""
    seconds: _Seconds = 0.0

    @classmethod
    def from_message(
        cls,
        message: msgspec.Struct | None,
        actor: str = "",
        seconds: float = 0.0,
        results: Sequence[QueryResult] = (),
    ) -> Transfer:
        """Encode a request or response, given the encoded results of an import."""
        if message is None:
            return cls()
        fields = msgspec.structs.asdict(message)
        fields.pop(_RESULTS_FIELD, None)
        return cls(_TRANSFER_KINDS[type(message)], fields, [*results], actor, seconds)

    def to_message(self) -> msgspec.Struct | None:
        """Decode the message, and ignore unknown fields. Raise `ParameterError` if it is malformed."""
        if not self.kind:
            return None
        try:
            message = TRANSFER_MESSAGES[self.kind]
            values = {
                one.name: msgspec.convert(self.fields[one.name], _Integer if one.type is int else one.type)
                for one in msgspec.structs.fields(message)
                if one.name in self.fields
            }
            if self.results:
                values[_RESULTS_FIELD] = [one.to_rows() for one in self.results]
            return message(**values)
        except (KeyError, TypeError, ValueError) as error:
            raise ParameterError(f"the transfer message is malformed: {str(error)[:200]}") from None


ExtensionRequest = Open | RunQuery | Cancel | Transfer
ExtensionResponse = Opened | QueryResponse | Cancel | Transfer
