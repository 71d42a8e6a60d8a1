"""A database into which a test loads a file."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from raylite.actors.features.extensions import WRITE_CONNECTION_EXTENSIONS
from raylite.actors.features.files.load import apply_uploaded_file
from raylite.actors.features.files.load_state import FileLoadState
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.errors import (
    Error,
)
from raylite.protocol.features.transfer import TransferFormat
from raylite.protocol.query import Mode, Query, Statement, Value


class Loading:
    """A database in a file, its commits, and files of SQL to apply."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        (folder / "db").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
        self.commits: list[int] = []
        self.engine = Engine.open_writer(
            str(folder / "db"),
            lambda frames, _: self.commits.append(frames),
            extensions=WRITE_CONNECTION_EXTENSIONS,
        )

    def load(self, sql: str, seconds: float = 30.0, refusal: Error | None = None) -> Error | None:
        return self.apply(self.file(sql), seconds, refusal)

    def file(self, sql: str, check: Callable[[], None] = lambda: None) -> FileLoadState:
        path = self._folder / "file.sql"
        path.write_text(sql)
        return FileLoadState(path, TransferFormat.SQL, check)

    def apply(self, load: FileLoadState, seconds: float = 30.0, refusal: Error | None = None) -> Error | None:
        execution = apply_uploaded_file(self.engine, load, seconds, refusal)
        assert execution.results == []
        return execution.error

    def rows(self, sql: str) -> list[tuple[Value, ...]]:
        execution = self.engine.execute(Query("test", Mode.RUN, (Statement(sql),), "", 10.0), 10.0)
        assert execution.error is None, execution.error
        return execution.results[0].rows
