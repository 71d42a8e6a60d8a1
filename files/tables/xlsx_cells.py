"""Read the cells of an Excel workbook, one row at a time.

openpyxl parses the cells. Its `load_workbook` is not used: it cannot tell a formula without a saved
result from an empty cell, skips rows beyond a sheet's declared size, and keeps something of every row in memory.
"""

from __future__ import annotations

import contextlib
import posixpath
import re
import zipfile
import zlib
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple
from xml.etree.ElementTree import Element, XMLPullParser

from openpyxl.styles.numbers import BUILTIN_FORMATS
from openpyxl.utils import get_column_letter
from openpyxl.utils.datetime import MAC_EPOCH, WINDOWS_EPOCH
from openpyxl.utils.escape import unescape
from openpyxl.worksheet._reader import WorkSheetParser
from openpyxl.xml.constants import SHEET_MAIN_NS

from raylite.files.tables.options import quote_for_message
from raylite.files.tables.xlsx_number_formats import LOCALE_FORMAT_BY_ID
from raylite.files.tables.xlsx_package import MAX_XML_ELEMENT_BYTES, Package
from raylite.protocol import limits
from raylite.protocol.errors import Error, LimitExceeded, ParameterError

_SHEET_XML_NAMESPACE: Final = f"{{{SHEET_MAIN_NS}}}"
_READ_BLOCK_BYTES: Final = 64 << 10
_MAX_SHEET_ROWS: Final = 1 << 20
_XML_TRUE: Final = ("1", "true")
_OTHER_FORMAT_BY_PART: Final = {
    "xl/workbook.bin": "an .xlsb workbook",
    "content.xml": "an OpenDocument file, such as .ods",
    "word/document.xml": "a Word document",
    "ppt/presentation.xml": "a PowerPoint presentation",
    "Index/Document.iwa": "a document of Apple's Numbers or Pages",
}
_MALFORMED_WORKBOOK_ERRORS: Final = (
    zipfile.BadZipFile, zlib.error, EOFError, OSError, SyntaxError, LookupError, ValueError, TypeError,
    AttributeError, RuntimeError,
)  # fmt: skip
"""The exceptions that reading a malformed workbook can raise. openpyxl has no error class of its own for that."""
_SAVE_AS_XLSX_OR_CSV_ADVICE: Final = "Save the spreadsheet as .xlsx or CSV. Unpack an archive first."


class Cell(NamedTuple):
    """A non-blank cell of an Excel sheet. Rows and columns count from 1.

    Excel stores a date as a number, and only `number_format` shows that it is a date. It is None if the workbook
    does not define the cell's format.
    """

    row: int
    column: int
    value: Any
    number_format: str | None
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
            column and spans several rows, such as "B" to "B7:C9".
    """

    def __init__(self, name: str, part: str) -> None:
        self.name = name
        self.path_in_archive = part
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
        self._file_name = name
        self._on_progress = advance
        self._package = package = Package(file, name)
        main = package.find("/", "officeDocument", ".main+xml", "/xl/workbook.xml")
        other = next((what for part, what in _OTHER_FORMAT_BY_PART.items() if part in package), None)
        if other or main is None:
            raise ParameterError(
                f"{name} is {other or 'a ZIP archive'}, not an .xlsx workbook", _SAVE_AS_XLSX_OR_CSV_ADVICE
            )
        book = package.parse(main)
        links = package.relationships(main)
        folder = posixpath.dirname(main)
        is_1904 = any(one.get("date1904") in _XML_TRUE for one in book.findall("{*}workbookPr"))
        self.serial_date_epoch = MAC_EPOCH if is_1904 else WINDOWS_EPOCH
        self.needs_recalculation = any(
            one.get("fullCalcOnLoad") in _XML_TRUE for one in book.findall("{*}calcPr")
        )
        self.sheets: list[Sheet] = []
        for sheet in book.findall("{*}sheets/{*}sheet"):
            # Workbooks with macros can list modules as sheets without a link.
            if link_id := next((value for key, value in sheet.items() if key.endswith("}id")), None):
                if link_id not in links:
                    raise ValueError(f"nothing says which part holds sheet {sheet.get('name')}")
                if links[link_id].kind == "worksheet":
                    self.sheets.append(Sheet(sheet.get("name", ""), links[link_id].target))
        styles = package.find(main, "styles", ".styles+xml", f"{folder}/styles.xml")
        self._number_formats = {0: "General"} | (self._read_number_formats(styles) if styles else {})
        strings = package.find(main, "sharedStrings", ".sharedStrings+xml", f"{folder}/sharedStrings.xml")
        self._shared_strings = self._read_shared_strings(strings) if strings else []

    def rows(self, sheet: Sheet) -> Generator[list[Cell]]:
        """Yield the non-blank cells of each row of a sheet, skipping empty rows."""
        parser: Any = WorkSheetParser(None, self._shared_strings, data_only=True)  # type: ignore[arg-type]
        last = 0
        sheet.hidden_row_count = 0
        with _translate_workbook_errors(self._file_name):
            for _, element in self._stream_xml_elements(
                sheet.path_in_archive, limits.TRANSFER_BYTES, depth=3
            ):
                if element.tag == f"{_SHEET_XML_NAMESPACE}mergeCell":
                    cells = element.get("ref", "")
                    if len(set(re.findall(r"\d+", cells))) > 1:
                        sheet.last_merged_range_by_column[cells.partition(":")[0].rstrip("0123456789")] = (
                            cells
                        )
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
                        sheet.hidden_row_count += element.get("hidden") in _XML_TRUE
                        yield row

    def _build_cell(self, sheet: Sheet, element: Element, parsed: dict[str, Any]) -> Cell | None:
        value = parsed["value"]
        style = parsed["style_id"] or 0
        stored_type = element.get("t")
        is_formula = element.find(f"{_SHEET_XML_NAMESPACE}f") is not None
        if isinstance(value, str) and stored_type != "s":
            value = _decode_excel_escapes(value)
        number_format = self._number_formats.get(style)
        cell = Cell(parsed["row"], parsed["column"], value, number_format, stored_type == "e", is_formula)
        has_empty_result = stored_type == "str" and element.find(f"{_SHEET_XML_NAMESPACE}v") is not None
        if value is None and is_formula and not has_empty_result:
            raise ParameterError(
                f"cell {cell.a1_reference} in sheet {quote_for_message(sheet.name)} of "
                f"{self._file_name} has a formula without a result",
                "Open the file in Excel or LibreOffice and save it, so that the formulas are calculated.",
            )
        return None if value is None or value == "" else cell

    def _read_number_formats(self, part: str) -> dict[int, str]:
        """Return the number format of each cell style that has a known one."""
        codes = BUILTIN_FORMATS | LOCALE_FORMAT_BY_ID
        used = []
        for parent, element in self._stream_xml_elements(
            part, limits.MAX_EXCEL_SHARED_STRINGS_BYTES, depth=3
        ):
            if parent.tag == f"{_SHEET_XML_NAMESPACE}numFmts":
                codes[int(element.attrib["numFmtId"])] = element.get("formatCode", "")
            elif parent.tag == f"{_SHEET_XML_NAMESPACE}cellXfs":
                used.append(int(element.get("numFmtId", "0")))
        return {style: codes[one] for style, one in enumerate(used) if one in codes}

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
        file, size = self._package.open(part, limit_bytes)
        parser: Any = XMLPullParser(("start", "end"))
        parents = list[Element]()
        held_bytes = 0
        with file:
            while block := file.read(_READ_BLOCK_BYTES):
                self._on_progress(file.tell() / size)
                if not parents and b"<!DOCTYPE" in block:
                    raise ValueError(f"{part} has a document type, which could define entities")
                if (held_bytes := held_bytes + len(block)) > MAX_XML_ELEMENT_BYTES:
                    what = f"a row or text in {self._file_name}"
                    raise LimitExceeded(
                        what, held_bytes, MAX_XML_ELEMENT_BYTES, "bytes", "Save the sheet as CSV."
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
