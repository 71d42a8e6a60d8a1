"""Read one sheet of an Excel workbook as batches. Its header is found as in a CSV file, but its cells have types."""

from __future__ import annotations

import contextlib
import datetime as dt
import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from openpyxl.utils import get_column_letter
from openpyxl.utils.datetime import WINDOWS_EPOCH, from_excel

from raylite.files.tables import csv_header
from raylite.files.tables.batches import INT64_RANGE, MAX_INTEGER_EXACT_AS_REAL, ColumnBatch, ColumnValues
from raylite.files.tables.notes import non_iso_date_warning
from raylite.files.tables.options import (
    DECLARED_TYPE_BY_TYPE_OPTION,
    TableLoadOptions,
    TargetColumnType,
    column_type_option_hint,
    quote_for_message,
)
from raylite.files.tables.target import TargetTable, check_column_count, check_column_names, format_name_list
from raylite.files.tables.xlsx_cells import Cell, Sheet, Workbook, open_workbook
from raylite.files.tables.xlsx_number_formats import NumberFormatKind, section_for_number
from raylite.protocol import limits
from raylite.protocol.errors import ParameterError
from raylite.protocol.query import Value

_HEADER_DETECTION_ROWS: Final = 200
_EXCEL_1900_LEAP_DAY_SERIAL: Final = 60
"""Excel's serial number for 29 February 1900, a day that exists only in Excel."""
_NUMERIC_TEXT_PATTERN: Final = re.compile(r"\s*-?(?!0\d)\d[\d.,\s]*")
_NUMERIC_COLUMN_TYPES: Final = (
    TargetColumnType.INTEGER,
    TargetColumnType.REAL,
    TargetColumnType.NUMERIC,
    TargetColumnType.BOOLEAN,
)


class XlsxSource:
    """Reads one sheet of an Excel workbook as batches of rows.

    `name` is the file's name in messages. Messages that tell the user how cells were stored
    are appended to `notes`.
    """

    _workbook: Workbook

    def __init__(
        self, path: Path, name: str, target: TargetTable, options: TableLoadOptions, notes: list[str]
    ) -> None:
        self._path = path
        self._file_name = name
        self._target = target
        self._load_options = options
        self._warnings_for_user = notes
        self._warned: set[tuple[str, str]] = set()

    def read_batches(self, advance: Callable[[float], None]) -> Iterator[ColumnBatch]:
        """Yield the sheet's rows as batches.

        The progress callback `advance` receives the fraction that was read, and may raise to stop the load.
        """
        with open_workbook(self._path, self._file_name, advance) as self._workbook:
            sheet = self._choose_sheet()
            with contextlib.closing(self._workbook.rows(sheet)) as all_rows:
                rows = (one for one in all_rows if one[0].row > (self._load_options.skip_lines or 0))
                sample = list(itertools.islice(rows, _HEADER_DETECTION_ROWS))
                names, top = self._detect_columns(sample, sheet)
                body = itertools.chain((one for one in sample if one[0].row >= top), rows)
                yield from self._rows_to_batches(body, names)
        self._check_merged_and_hidden_cells(sheet, names, top, [one for one in sample if one[0].row >= top])

    def _choose_sheet(self) -> Sheet:
        sheets = self._workbook.sheets
        chosen = self._load_options.sheet
        advice = "Name one with `sheet=` or `--sheet`."
        if chosen is not None:
            if found := [one for one in sheets if one.name.casefold() == chosen.casefold()]:
                return found[0]
            names = format_name_list([one.name for one in sheets])
            raise ParameterError(
                f"{self._file_name} has no sheet {quote_for_message(chosen)}; its sheets are {names}", advice
            )
        filled = [one for one in sheets if len(sheets) == 1 or self._sheet_has_data(one)]
        if not filled:
            raise ParameterError(
                f"there is nothing to load, because {self._file_name} has no sheet with data"
            )
        if len(filled) > 1:
            names = format_name_list([one.name for one in filled])
            raise ParameterError(f"{self._file_name} has several sheets with data: {names}", advice)
        return filled[0]

    def _sheet_has_data(self, sheet: Sheet) -> bool:
        with contextlib.closing(self._workbook.rows(sheet)) as rows:
            try:
                return any(rows)
            except ParameterError:  # it is reported if this sheet is loaded
                return True

    def _detect_columns(self, sample: Sequence[Sequence[Cell]], sheet: Sheet) -> tuple[dict[int, str], int]:
        """Find the table's header in `sample`, the first rows of the sheet.

        Return the column names by sheet column number, and the number of the first data row.
        """
        options = self._load_options
        texts = {
            row[0].row: {one.column: self._cell_text_for_header_detection(one) for one in row}
            for row in sample
        }
        texts = {number: row for number, row in texts.items() if any(map(str.strip, row.values()))}
        if not texts:
            raise ParameterError(
                f"there is nothing to load, because sheet {quote_for_message(sheet.name)} has no header or rows"
            )
        numbers = _used_column_numbers(texts)
        rows = [
            csv_header.SampleRow(number - 1, [row.get(one, "").strip() for one in numbers])
            for number, row in texts.items()
        ]
        at = csv_header.find_header(rows, options, self._target, self._file_name, self._warnings_for_user)
        top = rows[at].line_index + 1
        # Without its title, the table may start further to the right.
        table = {number: row for number, row in texts.items() if number >= top}
        numbers = _used_column_numbers(table)
        if options.header:
            header = [table[top].get(one, "") for one in numbers]
            names = csv_header.column_names_from_header(header, self._target, self._warnings_for_user)
        else:
            known = sum(not one.is_generated for one in self._target.columns.values())
            if known >= numbers.stop - 1:  # a sheet does not store the empty cells at the ends of its rows
                numbers = range(1, known + 1) if known != len(numbers) else numbers
            names = csv_header.names_for_headerless_file(len(numbers), self._target, self._file_name)
        check_column_names(names)
        return dict(zip(numbers, names, strict=True)), top + options.header

    def _cell_text_for_header_detection(self, cell: Cell) -> str:
        """Return a cell's value as text for header detection, with dates in ISO 8601 and codes as displayed."""
        value = cell.value
        if type(value) in (int, float):
            section = section_for_number(cell.number_format or "", value)
            if section.kind in (NumberFormatKind.DATE, NumberFormatKind.TIME):
                value = self._serial_date_to_iso(value, section.kind) or value
            elif section.kind is NumberFormatKind.CODE and isinstance(value, int) and value >= 0:
                value = section.display(value)
        return str(value)

    def _rows_to_batches(
        self, rows: Iterable[Sequence[Cell]], names: dict[int, str]
    ) -> Iterator[ColumnBatch]:
        wanted = {
            number: self._target.target_type_for_column(name, self._load_options)
            for number, name in names.items()
        }
        block = list[dict[int, Value]]()
        size = 0
        last = dict[int, Value]()
        for row in rows:
            if outside := [one for one in row if one.column not in names and str(one.value).strip()]:
                raise ParameterError(
                    f"cell {outside[0].a1_reference} of {self._file_name} "
                    f"has {quote_for_message(str(outside[0].value))}, "
                    "but is outside the table's columns",
                    "Give its column a name in the header, or clear the cell.",
                )
            cells = [one for one in row if one.column in names]
            if not any(str(one.value).strip() for one in cells):
                continue
            last = {
                one.column: self._cell_to_sqlite_value(one, names[one.column], wanted[one.column])
                for one in cells
            }
            block.append(last)
            size += sum(len(one) for one in last.values() if type(one) is str)
            if (
                size >= limits.TABLE_LOAD_CHUNK_BYTES
                or len(block) * len(names) >= limits.MAX_VALUES_PER_TABLE_LOAD_CHUNK
            ):
                yield _rows_to_column_batch(block, names)
                block = []
                size = 0
        yield _rows_to_column_batch(block, names)
        self._warnings_for_user += csv_header.warnings_about_last_row(
            [str(last.get(one, "")) for one in names]
        )

    def _cell_to_sqlite_value(self, cell: Cell, name: str, wanted: TargetColumnType | None) -> Value:
        value = cell.value
        if cell.is_formula and self._workbook.needs_recalculation:
            self._refuse_loss(
                cell,
                name,
                "has a formula whose saved result may be outdated or a placeholder",
                "load the saved results",
                "To calculate them, open the file in Excel or LibreOffice and save it.",
            )
        if cell.is_error:
            if wanted is TargetColumnType.TEXT:
                return str(value)
            self._load_options.refuse_loss(
                name,
                f"has the error {quote_for_message(str(value))} in cell {cell.a1_reference}",
                "store NULL for errors among numbers",
                "INTEGER" if wanted is TargetColumnType.INTEGER else "REAL",
                f"To store their text, pass {column_type_option_hint(name, 'TEXT')}.",
            )
            return None
        if isinstance(value, str):
            if (name, "date") not in self._warned and (note := non_iso_date_warning(name, value)):
                self._warned.add((name, "date"))
                self._warnings_for_user.append(note)
            if wanted is None and _NUMERIC_TEXT_PATTERN.fullmatch(value):
                self._warn_once_about_column(
                    cell, name, "has text that looks like a number, which stays text", value
                )
            return value
        if isinstance(value, bool):
            return str(value).upper() if wanted is TargetColumnType.TEXT else int(value)
        if isinstance(value, dt.timedelta):
            self._warn_once_about_column(cell, name, "has durations, which were stored in seconds")
            return value.total_seconds()
        if isinstance(value, dt.date | dt.time):
            return _format_iso_date_or_time(value, section_for_number(cell.number_format or "", 1).kind)
        return self._convert_numeric_cell(cell, name, wanted)

    def _convert_numeric_cell(self, cell: Cell, name: str, wanted: TargetColumnType | None) -> Value:
        """Return a numeric cell as a number, or as the date, time or text that its format displays."""
        value: float = cell.value
        if cell.number_format is None:
            problem = "has a number that may be a date, because its format is missing from the file"
            self._refuse_loss(cell, name, problem, "load it as a number")
        section = section_for_number(cell.number_format or "", value)
        form = section.kind
        if isinstance(value, float) and value.is_integer() and abs(value) <= MAX_INTEGER_EXACT_AS_REAL:
            value = int(value)
        if isinstance(value, int) and value not in INT64_RANGE:
            self._warn_once_about_column(cell, name, "has integers beyond 64 bits, which were read as text")
            return str(value)
        if form is NumberFormatKind.DURATION:
            self._warn_once_about_column(cell, name, "has durations, which were stored in seconds")
            return round(value * 86_400.0, 3)
        if form in (NumberFormatKind.DATE, NumberFormatKind.TIME):
            if (text := self._serial_date_to_iso(value, form)) is not None:
                return text
            self._warn_once_about_column(
                cell, name, "has numbers in a date's format that are no dates, and stay numbers", value
            )
        elif form is NumberFormatKind.PERCENT:
            self._warn_once_about_column(cell, name, "has percentages, which were stored as fractions", value)
        elif form is NumberFormatKind.CODE and isinstance(value, int) and value >= 0:
            text = section.display(value)
            if wanted not in _NUMERIC_COLUMN_TYPES:
                self._warn_once_about_column(
                    cell, name, "has numbers in a format with leading zeros, which were stored as text", text
                )
                return text
            if section.shows_leading_zeros(value):
                problem = f"is {wanted}, so {quote_for_message(text)} would lose its leading zeros"
                self._refuse_loss(cell, name, problem, "drop them")
        return value

    def _serial_date_to_iso(self, number: float, form: NumberFormatKind) -> str | None:
        """Convert an Excel serial date to ISO 8601 text. Return None if the number is not a valid date or time."""
        epoch = self._workbook.serial_date_epoch
        if number < 0 or (number // 1 == _EXCEL_1900_LEAP_DAY_SERIAL and epoch == WINDOWS_EPOCH):
            return None
        try:
            moment: Any = from_excel(number, epoch)
        except (OverflowError, ValueError):
            return None
        if isinstance(moment, dt.time) and form is NumberFormatKind.DATE:
            return (
                None
                if epoch == WINDOWS_EPOCH
                else _format_iso_date_or_time(dt.datetime.combine(epoch, moment), form)
            )
        return _format_iso_date_or_time(moment, form)

    def _refuse_loss(self, cell: Cell, name: str, problem: str, outcome: str, advice: str = "") -> None:
        kind = self._type_to_offer(name, cell)
        self._load_options.refuse_loss(name, f"{problem}, in cell {cell.a1_reference}", outcome, kind, advice)

    def _type_to_offer(self, name: str, cell: Cell | None) -> str:
        """Return the value of the `types` option that changes least about how a column is read."""
        wanted = self._target.target_type_for_column(name, self._load_options)
        if wanted is not None and wanted in DECLARED_TYPE_BY_TYPE_OPTION:
            return wanted.value
        is_number = (
            cell is not None
            and type(cell.value) in (int, float)
            and self._cell_text_for_header_detection(cell) == str(cell.value)
        )
        return "REAL" if is_number else "TEXT"

    def _warn_once_about_column(self, cell: Cell, name: str, text: str, example: Value = None) -> None:
        if (name, text) not in self._warned:
            self._warned.add((name, text))
            value = "" if example is None else f"{quote_for_message(str(example))} in "
            self._warnings_for_user.append(
                f"Column {quote_for_message(name)} {text}, such as {value}cell {cell.a1_reference}."
            )

    def _check_merged_and_hidden_cells(
        self, sheet: Sheet, names: dict[int, str], top: int, sample: Sequence[Sequence[Cell]]
    ) -> None:
        for number, name in names.items():
            cells = sheet.last_merged_range_by_column.get(get_column_letter(number), "")
            if (last_row := re.search(r"\d{1,7}$", cells)) and int(last_row[0]) >= top:
                self._load_options.refuse_loss(
                    name,
                    f"has cells that are merged across rows, such as {quote_for_message(cells)}",
                    "store the value in the first row and NULL in the others",
                    self._type_to_offer(
                        name, next((one for row in sample for one in row if one.column == number), None)
                    ),
                    "To store it in every row, unmerge and fill the cells.",
                )
        if sheet.hidden_row_count:
            self._warnings_for_user.append(
                f"Hidden or filtered rows were loaded like any row: {sheet.hidden_row_count:,}."
            )


def _used_column_numbers(rows: dict[int, dict[int, str]]) -> range:
    used = {number for row in rows.values() for number, text in row.items() if text.strip()}
    check_column_count(max(used) - min(used) + 1)
    return range(min(used), max(used) + 1)


def _rows_to_column_batch(rows: Sequence[dict[int, Value]], names: dict[int, str]) -> ColumnBatch:
    return {
        name: ColumnValues.from_values([row.get(number) for row in rows]) for number, name in names.items()
    }


def _format_iso_date_or_time(moment: dt.date | dt.time, form: NumberFormatKind) -> str:
    """Format a date or time for SQLite's date functions. A time of day is kept even if the cell's format hides it."""
    if isinstance(moment, dt.datetime) and form is NumberFormatKind.DATE and moment.time() == dt.time():
        return str(moment.date())
    text = str(moment)
    return text.rstrip("0") if "." in text else text
