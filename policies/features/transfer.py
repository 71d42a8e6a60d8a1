"""The messages with which a client exports or imports a whole database.

An export sends `OpenExport`, `ReadExport` until the file is read, and `CloseTransfer`. An import sends `OpenImport`,
`WriteImport` until the file is complete, `RunImport` with concurrent `WatchImport` requests, and `CloseTransfer`.
Nothing is applied before `RunImport`. The actor aborts a transfer that is idle for too long, and no transfer survives
the actor's process.
"""

from __future__ import annotations

import enum
from typing import Final

import msgspec

from raylite.policies.cursor import CursorBatch, CursorRequest
from raylite.policies.query import Rows

UNNAMED_IMPORT_FILE_DISPLAY_NAME: Final = "the SQL file"
"""The label that error messages use for an imported file that has no name."""


class TransferFormat(enum.StrEnum):
    """The format of an imported or exported file: SQL text in UTF-8, a SQLite database, or rows for one table."""

    SQL = "sql"
    SQLITE = "sqlite"
    ROWS = "rows"


class _Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class OpenExport(_Message, frozen=True):
    """A request to start an export by copying a snapshot of the database within `seconds`.

    The snapshot includes the write at `min_bookmark`, if that is set. The response is `TransferOpened`.
    """

    database: str
    min_bookmark: str
    seconds: float


class ReadExport(_Message, frozen=True):
    """A request for an export's bytes from `offset` on.

    Response: an `ExportPart`, empty if no bytes are ready after a wait.
    """

    transfer_id: str
    offset: int


class OpenImport(_Message, frozen=True):
    """A request to reserve disk space for an uploaded file of `file_bytes` bytes. Response: `TransferOpened`."""

    database: str
    file_format: TransferFormat
    file_bytes: int


class WriteImport(_Message, frozen=True):
    """A request to store a part of an import's file at `offset`.

    Parts may arrive in any order. The response is empty.
    """

    transfer_id: str
    offset: int
    data: bytes


class RunImport(_Message, frozen=True):
    """A request to import the uploaded file in one transaction, within `seconds`.

    The file's hash must equal `file_digest`. `name` is the file name that error messages show. The response
    is `ImportCommitted`, which includes the statements' results if `returns_statement_results` is set.
    """

    transfer_id: str
    file_digest: str
    seconds: float
    name: str = UNNAMED_IMPORT_FILE_DISPLAY_NAME
    returns_statement_results: bool = False


class WatchImport(_Message, frozen=True):
    """A request for the progress of an import. Response: `ImportProgress`."""

    transfer_id: str


class CloseTransfer(_Message, frozen=True):
    """A request to end an import or export.

    A running import stops unless it is about to commit. The response is empty.
    """

    transfer_id: str


class TransferOpened(_Message, frozen=True):
    """The response that starts an import or export: its id, the file's size in bytes, and an export's bookmark."""

    transfer_id: str
    file_bytes: int
    bookmark: str = ""


class ExportPart(_Message, frozen=True):
    """A part of an exported file.

    `copied_bytes` counts the bytes of the snapshot that the actor has copied so far. `file_digest` is the digest of the
    whole file, or "" until the file is complete.
    """

    data: bytes
    copied_bytes: int
    file_digest: str


class ImportProgress(_Message, frozen=True):
    """The progress of an import.

    `applied_bytes` counts the bytes of the file that are applied but not yet committed.
    """

    applied_bytes: int


class ImportCommitted(_Message, frozen=True):
    """The result of an import that a quorum has committed.

    Attributes:
        statement_count: The number of statements that ran. Like `changes` and `rows_read`, it is 0 for a SQLite file.
        changes: The number of changed rows, as in `StatementMeta`.
        rows_read: An estimate of the rows read, as in `StatementMeta`.
        last_row_id: The rowid of the last inserted row.
        database_bytes: The size of the database in bytes.
        results: The statements' results, if `RunImport.returns_statement_results` was set.
    """

    bookmark: str
    statement_count: int
    served_by: str
    region: str
    changes: int = 0
    rows_read: int = 0
    last_row_id: int = 0
    database_bytes: int = 0
    results: list[Rows] = []


TransferRequest = (
    OpenExport
    | ReadExport
    | OpenImport
    | WriteImport
    | RunImport
    | WatchImport
    | CloseTransfer
    | CursorRequest
)
TransferReply = TransferOpened | ExportPart | ImportProgress | ImportCommitted | CursorBatch
