"""Read the cells of an Excel workbook, one row at a time.

openpyxl reads the package and the cells. Its `load_workbook` is not used: it cannot tell a formula without a saved
result from an empty cell, skips rows beyond a sheet's declared size, and keeps something of every row in memory.
"""

from __future__ import annotations

import contextlib
import re
import zipfile
import zlib
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple
from xml.etree.ElementTree import Element, XMLPullParser

from openpyxl.reader.excel import ExcelReader
from openpyxl.styles.numbers import BUILTIN_FORMATS
from openpyxl.utils import get_column_letter
from openpyxl.utils.escape import unescape
from openpyxl.worksheet._reader import WorkSheetParser
from openpyxl.xml.constants import ARC_CONTENT_TYPES, ARC_STYLE, SHARED_STRINGS, SHEET_MAIN_NS

from raylite.policies import limits
from raylite.policies.errors import Error, LimitExceeded, ParameterError
from raylite.router.features.files.tables.options import quote_for_message

_SHEET_XML_NAMESPACE: Final = f"{{{SHEET_MAIN_NS}}}"
_READ_BLOCK_BYTES: Final = 64 << 10
_MAX_XML_ELEMENT_BYTES: Final = 8 << 20
"""The maximum size of an XML element that is parsed in memory: a row, a string, or the list of sheets.

A cell has 32,767 characters at most.
"""
_MAX_SHEET_ROWS: Final = 1 << 20
_EAST_ASIAN_DATE_FORMAT_BY_ID: Final = dict.fromkeys(
    (*range(27, 37), *range(50, 59)), "yyyy-mm-dd"
) | dict.fromkeys((32, 33), "h:mm:ss")
"""Excel's built-in date and time formats that depend on the locale. openpyxl mistakes them for number formats."""
_RECALCULATE_ON_LOAD_PATTERN: Final = re.compile(rb"""fullCalcOnLoad=["'](?:1|true)""")
_MALFORMED_WORKBOOK_ERRORS: Final = (
    zipfile.BadZipFile, zlib.error, EOFError, OSError, SyntaxError, LookupError, ValueError, TypeError,
    AttributeError, RuntimeError,
)  # fmt: skip
"""The exceptions that reading a malformed workbook can raise. openpyxl has no error class of its own for that."""
_SAVE_AS_XLSX_OR_CSV_ADVICE: Final = "Save the spreadsheet as .xlsx or CSV. Unpack an archive first."


class Cell(NamedTuple):
    """A non-blank cell of an Excel sheet. Rows and columns count from 1.

    Excel stores a date as a number, and only `number_format` shows that it is a date.
    """

    row: int
    column: int
    value: Any
    number_format: str
    is_error: bool
    is_formula: bool

    @property
    def a1_reference(self) -> str:
        """The cell's address, such as B7."""
        return f"{get_column_letter(self.column)}{self.row}"


class Sheet:
    """An Excel worksheet. `hidden_row_count` and `last_merged_range_by_column` are complete once its rows are read.

    Attributes:
        last_merged_range_by_column: Maps a column's letters to the last range of merged cells that starts in that
            column, such as "B" to "B7:C9".
    """

    def __init__(self, name: str, part: str, is_hidden: bool) -> None:
        self.name, self.path_in_archive, self.is_hidden = name, part, is_hidden
        self.hidden_row_count = 0
        self.last_merged_range_by_column: dict[str, str] = {}


@contextlib.contextmanager
def open_workbook(path: Path, name: str, advance: Callable[[float], None]) -> Generator[Workbook]:
    """Open an Excel workbook.

    `advance` receives the fraction that was read of the current XML file in the archive, and may raise.
    """
    with contextlib.ExitStack() as stack:
        with _translate_workbook_errors(name):
            workbook = Workbook(stack.enter_context(path.open("rb")), name, advance)
        yield workbook


class Workbook:
    """An open Excel workbook. Its shared strings stay in memory, because cells refer to them by index.

    Attributes:
        serial_date_epoch: The day from which the workbook's serial dates count.
        needs_recalculation: Whether the file asks for its formulas to be recalculated when it is opened.
    """

    def __init__(self, file: BinaryIO, name: str, advance: Callable[[float], None]) -> None:
        self._file_name, self._on_progress = name, advance
        reader: Any = ExcelReader(file, read_only=True, data_only=True, keep_links=False)
        self._zip_file: zipfile.ZipFile = reader.archive
        if ARC_CONTENT_TYPES not in reader.valid_files or "xl/workbook.bin" in reader.valid_files:
            raise ParameterError(
                f"{name} is a ZIP archive, but not an .xlsx workbook", _SAVE_AS_XLSX_OR_CSV_ADVICE
            )
        self._check_uncompressed_size(ARC_CONTENT_TYPES, _MAX_XML_ELEMENT_BYTES)
        reader.read_manifest()
        for part in reader.valid_files:  # openpyxl reads the list of sheets and its links whole
            if "workbook" in part.rpartition("/")[2]:
                self._check_uncompressed_size(part, _MAX_XML_ELEMENT_BYTES)
        for part in reader.package.Override:
            if part.ContentType.endswith(".main+xml"):
                self._check_uncompressed_size(part.PartName.lstrip("/"), _MAX_XML_ELEMENT_BYTES)
        reader.read_workbook()
        self.serial_date_epoch = reader.wb.epoch
        self.needs_recalculation = bool(
            _RECALCULATE_ON_LOAD_PATTERN.search(self._zip_file.read(reader.parser.workbook_part_name))
        )
        self.sheets = [
            Sheet(sheet.name, link.target, sheet.state != "visible")
            for sheet, link in reader.parser.find_sheets()
            if link.Type.endswith("/worksheet")
        ]
        # Without the styles that the manifest lists, dates would load as plain numbers.
        has_styles = ARC_STYLE in reader.valid_files or any(
            part.PartName == f"/{ARC_STYLE}" for part in reader.package.Override
        )
        self._number_format_by_style = self._read_number_formats() if has_styles else []
        strings = reader.package.find(SHARED_STRINGS)
        self._shared_string_table = (
            [] if strings is None else self._read_shared_strings(strings.PartName.lstrip("/"))
        )

    def rows(self, sheet: Sheet) -> Generator[list[Cell]]:
        """Yield the non-blank cells of each row of a sheet, skipping empty rows."""
        parser: Any = WorkSheetParser(None, self._shared_string_table, data_only=True)  # type: ignore[arg-type]
        last, sheet.hidden_row_count = 0, 0
        with _translate_workbook_errors(self._file_name):
            for _, element in self._stream_xml_elements(
                sheet.path_in_archive, limits.TRANSFER_BYTES, depth=3
            ):
                if element.tag == f"{_SHEET_XML_NAMESPACE}mergeCell":
                    cells = element.get("ref", "")
                    sheet.last_merged_range_by_column[cells.partition(":")[0].rstrip("0123456789")] = cells
                elif element.tag == f"{_SHEET_XML_NAMESPACE}row":
                    number, parsed = parser.parse_row(element)
                    parser.row_dimensions.clear()
                    if not last < number <= _MAX_SHEET_ROWS:
                        raise ValueError(
                            f"row {number} of sheet {sheet.name} is out of order or out of range"
                        )
                    last = number
                    found = (self._build_cell(sheet, *pair) for pair in zip(element, parsed, strict=True))
                    if row := sorted((one for one in found if one), key=lambda one: one.column):
                        sheet.hidden_row_count += element.get("hidden") in ("1", "true")
                        yield row

    def _build_cell(self, sheet: Sheet, element: Element, parsed: dict[str, Any]) -> Cell | None:
        value, style, stored_type = parsed["value"], parsed["style_id"] or 0, element.get("t")
        is_formula = element.find(f"{_SHEET_XML_NAMESPACE}f") is not None
        if isinstance(value, str) and stored_type != "s":
            value = _decode_excel_escapes(value)
        number_format = (
            self._number_format_by_style[style] if style < len(self._number_format_by_style) else ""
        )
        cell = Cell(parsed["row"], parsed["column"], value, number_format, stored_type == "e", is_formula)
        has_empty_result = stored_type == "str" and element.find(f"{_SHEET_XML_NAMESPACE}v") is not None
        if value is None and is_formula and not has_empty_result:
            raise ParameterError(
                f"cell {cell.a1_reference} in sheet {quote_for_message(sheet.name)} of "
                f"{self._file_name} has a formula without a result",
                "Open the file in Excel or LibreOffice and save it, so that the formulas are calculated.",
            )
        return None if value is None or value == "" else cell

    def _read_number_formats(self) -> list[str]:
        """Return the number format of each cell style."""
        codes, used = BUILTIN_FORMATS | _EAST_ASIAN_DATE_FORMAT_BY_ID, []
        for parent, element in self._stream_xml_elements(
            ARC_STYLE, limits.MAX_EXCEL_SHARED_STRINGS_BYTES, depth=3
        ):
            if parent.tag == f"{_SHEET_XML_NAMESPACE}numFmts":
                codes[int(element.attrib["numFmtId"])] = element.get("formatCode", "")
            elif parent.tag == f"{_SHEET_XML_NAMESPACE}cellXfs":
                used.append(int(element.get("numFmtId", "0")))
        return [codes.get(one, "") for one in used]

    def _read_shared_strings(self, part: str) -> list[str]:
        """Return the workbook's shared strings, without their formatting and their phonetic guides."""
        return [
            _decode_excel_escapes(
                "".join(
                    one.text or ""
                    for one in (
                        *item.findall(f"{_SHEET_XML_NAMESPACE}t"),
                        *item.findall(f"{_SHEET_XML_NAMESPACE}r/{_SHEET_XML_NAMESPACE}t"),
                    )
                )
            )
            for _, item in self._stream_xml_elements(part, limits.MAX_EXCEL_SHARED_STRINGS_BYTES, depth=2)
            if item.tag == f"{_SHEET_XML_NAMESPACE}si"
        ]

    def _stream_xml_elements(
        self, part: str, limit_bytes: int, *, depth: int
    ) -> Iterator[tuple[Element, Element]]:
        """Stream an XML file of the workbook, and yield each element at `depth` with its parent.

        The root has depth 1. Each element is freed after it was yielded.
        """
        size = self._check_uncompressed_size(part, limit_bytes)
        parser: Any = XMLPullParser(("start", "end"))
        parents, held_bytes = list[Element](), 0
        with self._zip_file.open(part) as file:
            while block := file.read(_READ_BLOCK_BYTES):
                self._on_progress(file.tell() / size)
                if not parents and b"<!DOCTYPE" in block:
                    raise ValueError(f"{part} has a document type, which could define entities")
                if (held_bytes := held_bytes + len(block)) > _MAX_XML_ELEMENT_BYTES:
                    what = f"a row or text in {self._file_name}"
                    raise LimitExceeded(
                        what, held_bytes, _MAX_XML_ELEMENT_BYTES, "bytes", "Save the sheet as CSV."
                    )
                parser.feed(block)
                for event, element in parser.read_events():
                    if event == "start":
                        if not parents and not element.tag.startswith(_SHEET_XML_NAMESPACE):
                            raise ValueError("it is in the Strict Open XML format, or in an unknown one")
                        parents.append(element)
                        continue
                    parents.pop()
                    if 0 < len(parents) < depth:
                        if len(parents) == depth - 1:
                            yield parents[-1], element
                        parents[-1].remove(element)
                        held_bytes = 0
            parser.close()

    def _check_uncompressed_size(self, part: str, limit_bytes: int) -> int:
        """Return the uncompressed size of a file in the archive. Raise `LimitExceeded` if it is too large.

        The declared size can be trusted, because `zipfile` reads no more than that.
        """
        info = self._zip_file.getinfo(part)
        limit_bytes = min(
            limit_bytes, max(_MAX_XML_ELEMENT_BYTES, limits.MAX_EXCEL_COMPRESSION_RATIO * info.compress_size)
        )
        if info.file_size > limit_bytes:
            what = f"the uncompressed size of {quote_for_message(part)} in {self._file_name}"
            raise LimitExceeded(what, info.file_size, limit_bytes, "bytes", "Save the sheet as CSV.")
        return info.file_size


def _decode_excel_escapes(text: str) -> str:
    """Decode Excel's escapes, such as `_x000D_`. Two escapes can form a UTF-16 surrogate pair."""
    if "_x" not in text:
        return text
    return unescape(text).encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")


@contextlib.contextmanager
def _translate_workbook_errors(name: str) -> Generator[None]:
    try:
        yield
    except Error:
        raise
    except _MALFORMED_WORKBOOK_ERRORS as error:
        reason = " ".join(str(error).split())[:200]
        raise ParameterError(
            f"cannot read {name} as an Excel workbook: {reason!r}", _SAVE_AS_XLSX_OR_CSV_ADVICE
        ) from error
