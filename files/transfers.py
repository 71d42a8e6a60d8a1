"""What exports and imports share: their results, progress reports, and work on threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

import msgspec

from raylite.protocol.json_encoding import make_json_encodable
from raylite.runtime.platform import threads
from raylite.runtime.platform.stop import CancellationToken

ResultT = TypeVar("ResultT")


@make_json_encodable
class Step(msgspec.Struct, frozen=True):
    """A progress report from an export or import.

    Attributes:
        name: The current phase. An export reports "copying on the server", "fetching", and then "writing SQL",
            "writing rows" or "compressing", depending on the format. An import reports "reading" (only from a pipe),
            "sending" and "applying". A load also reports "converting". A short phase may not be reported.
        done: The number of bytes processed so far in this phase.
        total: The total number of bytes in this phase, or 0 if the total is unknown.
    """

    name: str
    done: int
    total: int


ProgressCallback = Callable[[Step], None]
"""A function that receives progress reports. Any thread can call it, and it must not block."""


@make_json_encodable
class Exported(msgspec.Struct, frozen=True):
    """The result of a successful export.

    Attributes:
        path: The path that the export was written to.
        size: The size of the output in bytes.
        bookmark: The bookmark of the exported state. The output includes every write up to this bookmark, and no
            later write.
        served_by: The name of the primary or replica that supplied the data.
    """

    path: str
    size: int
    bookmark: str
    served_by: str


@make_json_encodable
class ImportedFile(msgspec.Struct, frozen=True):
    """The result of a successful import. The whole file was committed in one transaction.

    Attributes:
        path: The path of the imported file.
        size: The size of the imported file in bytes.
        statements: The number of SQL statements that ran, or 0 for a SQLite file.
        bookmark: The database's bookmark after the import. A session that starts from it sees the imported data.
        served_by: The name of the primary that applied the import.
        changes: The number of rows inserted, updated or deleted, including by triggers, or 0 for a SQLite file.
        rows_read: An estimate of the number of rows read, or 0 for a SQLite file.
        last_row_id: The rowid of the last inserted row.
        size_after: The size of the database in bytes after the import.
        region: The region of the primary that applied the import.
        over_size_limit: Whether the database is now larger than its `max_bytes`.
    """

    path: str
    size: int
    statements: int
    bookmark: str
    served_by: str
    changes: int
    rows_read: int
    last_row_id: int
    size_after: int
    region: str
    over_size_limit: bool = False


async def run_on_thread(work: Callable[[], ResultT], stop: CancellationToken | None = None) -> ResultT:
    """Run `work` on a thread, and return its result.

    If the calling task is cancelled, this cancels the token `stop` and waits for `work` to end, so that
    nothing is left running. The whole export or import shares that token. Omit it for a short function
    whose cancellation must not end the rest of the transfer.
    """
    task = asyncio.ensure_future(threads.run_in_thread(work))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        if stop is not None:
            stop.cancel()
        await asyncio.gather(task, return_exceptions=True)
        raise
