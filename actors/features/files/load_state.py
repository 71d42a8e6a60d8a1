"""The state of an import or table load: the uploaded file, the progress and the results."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from raylite.policies.features.transfer import UNNAMED_FILE_LABEL, TransferFormat
from raylite.policies.query import Rows


@dataclass(slots=True)
class Load:
    """An uploaded file to apply to a database, with the progress and the results of applying it.

    The database's thread writes those, and any thread may read them.

    Attributes:
        check: Polled while the file is applied. It raises to abort the load.
        name: What error messages call the file.
        keeps_results: Whether to collect `results`.
        done: The bytes of the file that have been applied.
        statements: The SQL statements that have run.
        changes, rows_read: The rows that were changed and read. Both are 0 for a SQLite file.
        last_row_id: The rowid of the last insert.
        size_after: The size of the database in bytes.
        results: The results of the statements, within `limits.FILE_RESULT_STATEMENTS`.
    """

    path: Path
    kind: TransferFormat
    check: Callable[[], None]
    name: str = UNNAMED_FILE_LABEL
    keeps_results: bool = False
    done: int = 0
    statements: int = 0
    changes: int = 0
    rows_read: int = 0
    last_row_id: int = 0
    size_after: int = 0
    results: list[Rows] = field(default_factory=list)
