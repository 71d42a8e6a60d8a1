"""Files that the browser downloads. Each is written completely first, so a failure never yields half a file."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import codecs
import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final

from nicegui import ui
from starlette.responses import PlainTextResponse, Response, StreamingResponse

from raylite.files.tables.row_text import deduplicate_column_names
from raylite.files.tables.writers import CsvWriter, JsonWriter, Rows, TableWriter
from raylite.protocol.errors import NotAllowed
from raylite.protocol.query import Value
from raylite.ui.parts import run_or_show_error
from raylite.ui.table_sql import BoundSql, DatabaseOrPastState, Table, prepare_for_stored_text
from raylite.ui.values import decode_stored_text, replace_invalid_text

DOWNLOAD_ROUTE: Final = "/download/{token}"
SPREADSHEET_CSV_FORMAT_NAME: Final = "CSV for spreadsheets"
SUFFIXES_BY_DOWNLOAD_FORMAT: Final = {
    "CSV": "csv",
    SPREADSHEET_CSV_FORMAT_NAME: "csv",
    "JSON": "json",
    "JSON Lines": "jsonl",
}
"""The file suffix of each format in which rows can be downloaded, by the format's name in the menu."""
MAX_PENDING_DOWNLOADS: Final = 8
"""The maximum number of files that wait for the browser to fetch them. A further file replaces the oldest."""
_CHUNK_BYTES: Final = 1 << 20


class PendingDownloads:
    """The temporary files that the web UI has prepared and the browser has not downloaded yet.

    Each is held open but already deleted from its directory, and can be downloaded once.
    """

    def __init__(self) -> None:
        self._files: dict[str, BinaryIO] = {}

    async def start_download(self, filename: str, write: Callable[[Path], object]) -> None:
        """Write a file on another thread, and make the browser download it.

        If writing fails, show the error instead.
        """
        file = await run_or_show_error(partial(_write_temporary_file, filename.rpartition(".")[2], write))
        if file is None:
            return
        if len(self._files) >= MAX_PENDING_DOWNLOADS:
            self._files.pop(next(iter(self._files))).close()
        token = secrets.token_urlsafe(16)
        self._files[token] = file
        ui.download.from_url(DOWNLOAD_ROUTE.format(token=token), filename)

    async def send_file(self, token: str) -> Response:
        """Respond to the browser's HTTP request for a prepared file, or with 404 if the download has expired."""
        file = self._files.pop(token, None)
        if file is None:
            return PlainTextResponse("This download has expired. Start it again from the page.\n", 404)
        return StreamingResponse(_read_chunks(file), media_type="application/octet-stream")


def _write_temporary_file(suffix: str, write: Callable[[Path], object]) -> BinaryIO:
    with TemporaryDirectory(prefix="raylite-") as folder:
        path = Path(folder, f"download.{suffix}")
        write(path)
        return path.open("rb")


def _read_chunks(file: BinaryIO) -> Iterator[bytes]:
    with file:
        yield from iter(partial(file.read, _CHUNK_BYTES), b"")


def write_table_to_file(
    source: DatabaseOrPastState, table: Table, sql: BoundSql, form: str, path: Path
) -> None:
    """Write the rows that `sql` selects. Raise `NotAllowed` at the first text that is not valid UTF-8."""
    columns = [column.name for column in table.columns]
    row_numbers = count(1)

    def decode(row: Sequence[Value]) -> tuple[Value, ...]:
        number, values = next(row_numbers), tuple(map(decode_stored_text, row))
        for column, value in zip(columns, values, strict=True):
            if isinstance(value, str) and (shown := replace_invalid_text(value)) != value:
                raise NotAllowed(
                    f"downloading text that is not valid UTF-8 (row {number:,}, column {column}: {shown[:40]!r})",
                    "Correct the value or filter the row out. The Schema tab's downloads keep the exact bytes.",
                )
        return values

    with prepare_for_stored_text(source, sql).stream() as stream:
        write_rows_to_file(path, form, columns, ([*map(decode, rows)] for rows in stream))


def write_rows_to_file(path: Path, form: str, columns: Sequence[str], batches: Iterable[Rows]) -> None:
    """Write rows to a file in a download format such as CSV, as `raylite export` does."""
    with path.open("wb") as file:
        if form == SPREADSHEET_CSV_FORMAT_NAME:
            file.write(codecs.BOM_UTF8)
        writer: TableWriter = (
            CsvWriter(file, columns, ",", escape_formulas=form == SPREADSHEET_CSV_FORMAT_NAME)
            if SUFFIXES_BY_DOWNLOAD_FORMAT[form] == "csv"
            else JsonWriter(
                file, deduplicate_column_names(columns), as_lines=SUFFIXES_BY_DOWNLOAD_FORMAT[form] == "jsonl"
            )
        )
        for rows in batches:
            writer.write(rows)
        writer.finish(lambda: None)


def add_download_button(
    choices: Iterable[str], download: Callable[[str], Awaitable[None]]
) -> ui.dropdown_button:
    """Add a Download button with a drop-down menu to the page. It shows a spinner while `download` runs."""

    async def start(choice: str) -> None:
        button.props("loading")
        try:
            await download(choice)
        finally:
            button.props(remove="loading")

    with ui.dropdown_button("Download", auto_close=True).props("flat dense no-caps") as button:
        for choice in choices:
            ui.item(choice, on_click=partial(start, choice))
    return button
