"""The state of an import or table load: the uploaded file, the progress and the results."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from raylite.protocol.features.transfer import UNNAMED_IMPORT_FILE_DISPLAY_NAME, TransferFormat
from raylite.protocol.query import Rows


@dataclass(slots=True)
class FileLoadState:
    """An uploaded file to apply to a database, with the progress and the results of applying it.

    The database's thread writes the progress and the results, and any thread may read them.

    Attributes:
        raise_if_aborted: Polled while the file is applied. It raises to abort the load.
        file_name_in_errors: What error messages call the file.
        collects_statement_results: Whether to collect `results`.
        ignores_size_limit: Whether the database may grow beyond its `max_bytes`.
        applied_bytes: The bytes of the file that have been applied.
        statement_count: The SQL statements that have run.
        changed_row_count, rows_read: The rows that were changed and read. Both are 0 for a SQLite file.
        last_row_id: The rowid of the last insert.
        final_database_bytes: The size of the database in bytes.
        results: The results of the statements, within `limits.FILE_RESULT_STATEMENTS`.
    """

    uploaded_file_path: Path
    file_format: TransferFormat
    raise_if_aborted: Callable[[], None]
    file_name_in_errors: str = UNNAMED_IMPORT_FILE_DISPLAY_NAME
    collects_statement_results: bool = False
    ignores_size_limit: bool = False
    file_bytes: int = 0
    applied_bytes: int = 0
    statement_count: int = 0
    changed_row_count: int = 0
    rows_read: int = 0
    last_row_id: int = 0
    final_database_bytes: int = 0
    is_over_size_limit: bool = False
    results: list[Rows] = field(default_factory=list)
