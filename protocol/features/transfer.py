"""The messages with which a client exports or imports a whole database.

An export sends `StartExportRequest`, `ReadExportPartRequest` until the file is read, and `CloseTransferRequest`. An
import sends `StartImportUploadRequest`, `UploadImportPartRequest` until the file is complete, `RunImportRequest` with
concurrent `ImportProgressRequest` requests, and `CloseTransferRequest`. Nothing is applied before `RunImportRequest`.
The actor aborts a transfer that is idle for too long, and no transfer survives the actor's process.
"""

from __future__ import annotations

import enum
from typing import Final

import msgspec

from raylite.protocol.cursor import CursorBatch, CursorRequest
from raylite.protocol.query import Rows

UNNAMED_IMPORT_FILE_DISPLAY_NAME: Final = "the SQL file"
"""The label that error messages use for an imported file that has no name."""


class TransferFormat(enum.StrEnum):
    """The format of an imported or exported file: SQL text in UTF-8, a SQLite database, or rows for one table."""

    SQL = "sql"
    SQLITE = "sqlite"
    ROWS = "rows"


class _TransferMessageBase(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class StartExportRequest(_TransferMessageBase, frozen=True):
    """A request to start an export by copying a snapshot of the database within `seconds`.

    The snapshot includes the write at `min_bookmark`, if that is set. With `at`, the primary copies its state at that
    bookmark instead. The response is `TransferOpenedReply`.
    """

    database_id: str
    min_bookmark: str
    seconds: float
    at: str = ""


class ReadExportPartRequest(_TransferMessageBase, frozen=True):
    """A request for an export's bytes from `offset` on.

    Response: an `ExportedFilePart`, empty if no bytes are ready after a wait.
    """

    transfer_id: str
    offset: int


class StartImportUploadRequest(_TransferMessageBase, frozen=True):
    """A request to reserve disk space for an uploaded file of `file_bytes` bytes. Response: `TransferOpenedReply`."""

    database_id: str
    file_format: TransferFormat
    file_bytes: int


class UploadImportPartRequest(_TransferMessageBase, frozen=True):
    """A request to store a part of an import's file at `offset`.

    Parts may arrive in any order. The response is empty.
    """

    transfer_id: str
    offset: int
    data: bytes


class RunImportRequest(_TransferMessageBase, frozen=True):
    """A request to import the uploaded file in one transaction, within `seconds`.

    The file's hash must equal `file_digest`. `file_display_name` is the file name that error messages show. The
    response is `ImportCommittedReply`, which includes the statements' results if `returns_statement_results` is set.
    A gateway clears `ignores_size_limit` unless its client may set limits.
    """

    transfer_id: str
    file_digest: str
    seconds: float
    file_display_name: str = UNNAMED_IMPORT_FILE_DISPLAY_NAME
    returns_statement_results: bool = False
    ignores_size_limit: bool = False


class ImportProgressRequest(_TransferMessageBase, frozen=True):
    """A request for the progress of an import. Response: `ImportProgress`."""

    transfer_id: str


class CloseTransferRequest(_TransferMessageBase, frozen=True):
    """A request to end an import or export.

    A running import stops unless it is about to commit. The response is empty.
    """

    transfer_id: str


class TransferOpenedReply(_TransferMessageBase, frozen=True):
    """The response that starts an import or export: its id, the file's size in bytes, and an export's bookmark."""

    transfer_id: str
    file_bytes: int
    bookmark: str = ""


class ExportedFilePart(_TransferMessageBase, frozen=True):
    """A part of an exported file.

    `snapshot_bytes_copied_so_far` counts the bytes of the snapshot that the actor has copied so far. `file_digest` is
    the digest of the whole file, or "" until the file is complete.
    """

    data: bytes
    snapshot_bytes_copied_so_far: int
    file_digest: str


class ImportProgress(_TransferMessageBase, frozen=True):
    """The progress of an import.

    `applied_bytes` counts the bytes of the file that are applied but not yet committed.
    """

    applied_bytes: int


class ImportCommittedReply(_TransferMessageBase, frozen=True):
    """The result of an import that a quorum has committed.

    Attributes:
        statement_count: The number of statements that ran. Like `changed_row_count` and `rows_read`, it is 0 for a
            SQLite file.
        changed_row_count: The number of changed rows, as in `StatementMeta`.
        rows_read: An estimate of the rows read, as in `StatementMeta`.
        last_row_id: The rowid of the last inserted row.
        database_bytes: The size of the database in bytes.
        statement_results: The statements' results, if `RunImportRequest.returns_statement_results` was set.
    """

    bookmark: str
    statement_count: int
    served_by: str
    primary_region: str
    changed_row_count: int = 0
    rows_read: int = 0
    last_row_id: int = 0
    database_bytes: int = 0
    statement_results: list[Rows] = []
    is_over_size_limit: bool = False


TransferRequest = (
    StartExportRequest
    | ReadExportPartRequest
    | StartImportUploadRequest
    | UploadImportPartRequest
    | RunImportRequest
    | ImportProgressRequest
    | CloseTransferRequest
    | CursorRequest
)
TransferReply = TransferOpenedReply | ExportedFilePart | ImportProgress | ImportCommittedReply | CursorBatch
