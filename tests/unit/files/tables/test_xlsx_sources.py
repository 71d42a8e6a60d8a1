"""Excel workbooks load with the values that their cells have, and a note names each column that changed."""

import datetime as dt
import functools
import random
import tracemalloc
import zipfile

import openpyxl
import pytest
from openpyxl.utils.datetime import MAC_EPOCH
from tests.support.table_files import read

from raylite import LimitExceeded, ParameterError
from raylite.files.tables.xlsx_cells import open_workbook

SHEET = "xl/worksheets/sheet1.xml"
NAMESPACE = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"
RELATIONSHIPS = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
NOON = dt.datetime(2024, 1, 31, 12, 0, 10, 250_000)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "a.xlsx"


def workbook(*rows):
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    return book


def load(path, book=None, **options):
    if book is not None:
        book.save(path)
    return read(path, path.with_name("scratch"), **options)


def rewrite(path, changes):
    """Replace parts of a saved workbook. Each change is a function of the part's text."""
    with zipfile.ZipFile(path) as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in parts | changes:
            archive.writestr(name, changes.get(name, str)(parts.get(name, "")))


def with_rows(path, xml):
    """Write a sheet whose column `v` has the rows of `xml`, and whose declared size is too small."""
    workbook(["v"]).save(path)
    rewrite(path, {SHEET: lambda text: text.replace("</sheetData>", f"{xml}</sheetData>")})


def with_strings(path, xml):
    kind = "application/vnd.openxmlformats-officedocument.spreadsheetml.sharedStrings+xml"
    part = f'<Override PartName="/xl/sharedStrings.xml" ContentType="{kind}"/></Types>'
    changes = {
        "[Content_Types].xml": lambda text: text.replace("</Types>", part),
        "xl/sharedStrings.xml": lambda _: f'<sst xmlns="{NAMESPACE}">{xml}</sst>',
    }
    rewrite(path, changes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "number_format", "stored", "note"),
    [
        (7, "General", 7, ""),
        (1234.5678, "#,##0.00", 1234.5678, ""),
        ("01234", "@", "01234", ""),
        ("1,234.5", "General", "1,234.5", "stays text"),
        (False, "General", 0, ""),
        (NOON.date(), "dd/mm/yyyy", "2024-01-31", ""),
        (NOON, "dd/mm/yyyy", "2024-01-31 12:00:10.25", ""),
        (NOON.date(), "m/d/yy h:mm", "2024-01-31 00:00:00", ""),
        (dt.date(9999, 12, 31), "[$-en-US]mmmm d, yyyy", "9999-12-31", ""),
        (dt.time(9, 30), "h:mm", "09:30:00", ""),
        (1.5, "[h]:mm", 129600.0, "in seconds"),
        (0.25, "0%", 0.25, "percentages"),
        (1234, "00000", "01234", "leading zeros"),
        (12345678, "00000\\-0000", "01234-5678", "leading zeros"),
        (1310100, '00000"-"000', "01310-100", "leading zeros"),
        (1234567890, "000\\.000\\.000\\-00", "012.345.678-90", "leading zeros"),
        (191, '00"."000"."000"/"0000"-"00', "00.000.000/0001-91", "leading zeros"),
        (12, '"INV;"0000"-d"', "INV;0012-d", "leading zeros"),
        (12, "ID0000", "ID0012", "leading zeros"),
        (301234567, "(000) 000-0000", "(030) 123-4567", "leading zeros"),
        (123456789, '0#" "##" "##" "##" "##', "01 23 45 67 89", "leading zeros"),
        (301234, '"0"General', "0301234", "leading zeros"),
        (301234, "\\0#", "0301234", "leading zeros"),
        (1234, "[Blue][$-409]#00000_);@", "01234", "leading zeros"),
        (0, '00000;-00000;"none"', "00000", "leading zeros"),
        (123456, "00-00", "1234-56", "leading zeros"),
        (1234, "[<=99999]00000;00000-0000", "01234", "leading zeros"),
        (12345678, "[<=99999]00000;00000-0000", "01234-5678", "leading zeros"),
        (5551234567, "[<=9999999]000-0000;(###) ###-####", "(555) 123-4567", "leading zeros"),
        (8.45, "000.00", 8.45, ""),
        (1.5, "000", 1.5, ""),
        (-7, "000", -7, ""),
        (250.5, "000.00", 250.5, ""),
        (7, '0" of 100"', 7, ""),
        (7, "00.0E+00", 7, ""),
        (7, "00 00/100", 7, ""),
        (7, '_("$"* #,##0_);_("$"* \\(#,##0\\)', 7, ""),
        (45322, "#,##0.00 USD", 45322, ""),
        (45322, '[=0]"";dd/mm/yyyy', "2024-01-31", ""),
        (45322, "ว/ด/ปปปป", "2024-01-31", ""),
        (45322, "bbbb", "2024-01-31", ""),
        (45322, '[$-411]ggge"年"', "2024-01-31", ""),
        (0.5, "hh:mm:ss.000", "12:00:00", ""),
        (60, "yyyy-mm-dd", 60, "no dates"),
        (20240131, "yyyy-mm-dd", 20240131, "no dates"),
        ("31/01/2024", "General", "31/01/2024", "as they are written"),
    ],
    ids=str,
)
def test_cell_is_converted(path, value, number_format, stored, note):
    book = workbook(["key", "v"], ["a", value])
    book.active["B2"].number_format = number_format
    table = load(path, book)
    assert repr(table.rows) == repr([("a", stored)])
    assert note in table.notes
    assert table.notes.startswith("Column 'v' ") if note else not table.notes


@pytest.mark.parametrize("iso_dates", [False, True])
def test_dates_of_the_1904_system(path, iso_dates):
    book = workbook(["key", "v"], ["a", NOON.date()], ["b", dt.date(1904, 1, 1)])
    book.epoch, book.iso_dates = MAC_EPOCH, iso_dates
    assert load(path, book).rows == [("a", "2024-01-31"), ("b", "1904-01-01")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("format_ids", "value", "stored", "note"),
    [
        ([*range(27, 32), 34, 35, 36, *range(50, 59), *range(71, 75), 81], 45322, "2024-01-31", ""),
        ([*range(32, 36), 52, 53, 55, 56, 75, 76, 78, 80], 0.5, "12:00:00", ""),
        ([77], 45322, "2024-01-31 00:00:00", ""),
        ([79], 1.5, 129600.0, "in seconds"),
        ([67, 68], 0.25, 0.25, "percentages"),
        ([23, 59, 62, 70], 45322, 45322, ""),
    ],
    ids=range(6),
)
def test_built_in_format_of_another_locale(path, format_ids, value, stored, note):
    book = workbook(["v"], [value])
    book.active["A2"].number_format = "mm-dd-yy"
    for number in format_ids:
        book.save(path)
        rewrite(
            path, {"xl/styles.xml": lambda text, n=number: text.replace('numFmtId="14"', f'numFmtId="{n}"')}
        )
        table = load(path)
        assert table.rows == [(stored,)], number
        assert note in table.notes if note else not table.notes


def repack(path, rename=str, edits=()):
    """Write a workbook that needs its styles and shared strings, with other names and links.

    `rename` returns None to drop a part. `edits` are replacements in every part.
    """
    workbook(["day", "town"], [NOON.date(), "Ulm"]).save(path)
    link = f'<Relationship Id="s" Type="{RELATIONSHIPS}/sharedStrings" Target="sharedStrings.xml"/></Rel'
    changes = {
        SHEET: lambda text: text.replace('t="inlineStr"><is><t>Ulm</t></is>', 't="s"><v>0</v>'),
        "xl/_rels/workbook.xml.rels": lambda text: text.replace("</Rel", link),
    }
    rewrite(path, changes)
    with_strings(path, "<si><t>Bonn</t></si>")
    with zipfile.ZipFile(path) as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    with zipfile.ZipFile(path, "w") as archive:
        for name, text in parts.items():
            if renamed := rename(name):
                archive.writestr(
                    renamed, functools.reduce(lambda text, edit: text.replace(*edit), edits, text)
                )


def moved(old, new, link=None):
    return lambda name: name.replace(old, new), [(old, link or new)]


LAYOUTS = {
    "backslashes": (lambda name: name.replace("/", "\\"), []),
    "upper case": (str.upper, []),
    "leading slash": ("/{}".format, []),
    "leading dot": ("./{}".format, []),
    "enclosing folder": ("Book 1/{}".format, []),
    "no xl folder": (lambda name: name.removeprefix("xl/"), [("xl/", "")]),
    "other workbook name": moved("workbook.xml", "main.xml"),
    "other styles name": moved("styles.xml", "look/s2.xml"),
    "other strings name": moved("sharedStrings.xml", "texts.xml"),
    "encoded link": moved("sheet1.xml", "Blatt ä.xml", "Blatt%20%C3%A4.xml"),
    "encoded entry": moved("sheet1.xml", "Blatt%201.xml", "Blatt 1.xml"),
    "unmarked UTF-8": moved("sheet1.xml", "ä.xml".encode().decode("cp437"), "ä.xml"),
    "link with backslashes": (str, [("/xl/worksheets/", "worksheets\\")]),
    "link through the parent": (str, [('Target="/xl/', 'Target="../xl/./')]),
    "absolute link without a slash": (str, [('Target="/xl/', 'Target="xl/')]),
    "only the manifest": (
        lambda name: None if name == "_rels/.rels" else name.replace("styles", "s").replace("workbook", "w"),
        [("/xl/styles", "/xl/s"), ("/xl/workbook", "/xl/w")],
    ),
    "only the links": (
        lambda name: None if name.startswith("[") else name.replace("styles", "s"),
        [("styles.xml", "s.xml")],
    ),
    "only the usual names": (
        lambda name: name if name.startswith("xl/") else None,
        [('/styles"', '/other"'), ('/sharedStrings"', '/other"')],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_parts_are_found_under_any_name(path, layout):
    repack(path, *LAYOUTS[layout])
    assert load(path)[1:] == ([("2024-01-31", "Bonn")], "")


def test_two_parts_of_one_name_are_refused(path):
    repack(path, lambda name: name.replace("theme/theme1", "Styles"))
    with pytest.raises(ParameterError, match=r"several different parts named xl/styles\.xml"):
        load(path)


def test_number_without_its_style_needs_a_type(path):
    repack(path, lambda name: None if name in ("[Content_Types].xml", "xl/styles.xml") else name)
    with pytest.raises(ParameterError, match=r"may be a date.*--type day=REAL"):
        load(path)
    assert load(path, types={"day": "REAL"}).rows == [(45322, "Bonn")]


def test_error_needs_a_type(path):
    with pytest.raises(ParameterError, match=r"'#DIV/0!' in cell A3.*--type v=REAL.*--type v=TEXT"):
        load(path, workbook(["v"], [1.5], ["#DIV/0!"]))
    assert load(path, types={"v": "REAL"}).rows == [(1.5,), (None,)]
    assert load(path, types={"v": "TEXT"}).rows == [("1.5",), ("#DIV/0!",)]


@pytest.mark.parametrize(
    ("part", "what"),
    [("a.csv", "a ZIP archive"), ("content.xml", "an OpenDocument"), ("xl/workbook.bin", "an .xlsb")],
)
def test_other_archive_is_named(path, part, what):
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(part, "")
    with pytest.raises(ParameterError, match=f"a.xlsx is {what}.*, not an .xlsx workbook"):
        load(path)


def test_type_of_the_column_decides_the_reading(path):
    book = workbook(["code", "flag", "n", "zip", "said"], [5.0, "no", "12", 1234, True])
    book.active["D2"].number_format = "00000"
    existing = {"code": "TEXT", "flag": "BOOLEAN", "n": "INTEGER", "zip": "INTEGER", "said": "TEXT"}
    with pytest.raises(ParameterError, match=r"'01234' would lose its leading zeros.*--type zip=INTEGER"):
        load(path, book, existing=existing)
    [(code, *others)] = load(path, existing=existing, types={"zip": "INTEGER"}).rows
    assert (str(code), *others) == ("5", 0, 12, 1234, "TRUE")
    with pytest.raises(ParameterError, match="column 'n' is INTEGER"):
        load(path, workbook(["n"], [1], [1.5]), existing={"n": "INTEGER"})


def test_formula_needs_a_saved_result(path):
    with pytest.raises(ParameterError, match=r"cell A2 .* formula without a result"):
        load(path, workbook(["v"], ["=1+1"]))
    with_rows(path, '<row><c><f>1+1</f><v>2</v></c></row><row><c t="str"><f>""</f><v></v></c></row>')
    with pytest.raises(ParameterError, match=r"may be outdated.*--type v=REAL"):
        load(path)
    assert load(path, types={"v": "REAL"}).rows == [(2,)]
    rewrite(path, {"xl/workbook.xml": lambda text: text.replace('fullCalcOnLoad="1"', "")})
    assert load(path)[1:] == ([(2,)], "")


def test_shared_text_is_unescaped_and_loses_its_formatting(path):
    with_rows(path, "".join(f'<row><c t="s"><v>{at}</v></c></row>' for at in range(2)))
    rich = "<si><r><t>東</t></r><r><rPr><b/></rPr><t>京</t></r><rPh><t>トウ</t></rPh></si>"
    with_strings(path, f"<si><t>a_x000D_\nb _x005F_x000D_ x005F_ _xD83D__xDE00_</t></si>{rich}")
    assert load(path).rows == [("a\r\nb _x000D_ x005F_ 😀",), ("東京",)]


def test_table_is_found_below_a_title(path):
    rows = [["Sales"], [], [None, "town", "n", "n"], [None, "Ulm", 1, 2], [], [None, "Total", 1.5]]
    table = load(path, workbook(*rows))
    assert table.columns == {"town": "TEXT", "n": "REAL", "n_3": "INTEGER"}
    assert table.rows == [("Ulm", 1, 2), ("Total", 1.5, None)]
    assert all(one in table.notes for one in ("'Sales'", "'n_3'", "may be a total"))
    assert load(path, skip_lines=2).rows == table.rows


def test_group_names_are_skipped_only_on_request(path):
    header = ["country", "area", *(f"{name}{phase}" for phase in range(4) for name in ("n", "share"))]
    groups = [None, None, *(one for phase in range(4) for one in (f"Phase {phase}", None))]
    rows = [("Peru", f"area {at}", at, 0.5, *[None] * 6) for at in range(12)]
    titles = [["Peru"], ["Analysis 2017-2020"], [None, None, "Current", None, None, None, "Projection"]]
    with pytest.raises(ParameterError, match="--skip-lines"):
        load(path, workbook([], *titles, groups, header, *rows, [], ["Source: a survey of 2020"]))
    table = load(path, skip_lines=5)
    assert list(table.columns) == header
    assert table.rows[:-1] == rows
    assert "footnote" in table.notes


def test_first_row_of_data_is_not_taken_for_a_header(path):
    book = workbook([NOON.date(), "Ulm"], [NOON.date(), "Au"])
    with pytest.raises(ParameterError, match="looks like data"):
        load(path, book)
    table = load(path, header=False, existing={"day": "DATE", "town": "TEXT", "remark": "TEXT"})
    assert table.rows == [("2024-01-31", "Ulm", None), ("2024-01-31", "Au", None)]


def test_cell_beside_the_table_is_not_dropped(path):
    with pytest.raises(ParameterError, match=r"cell B302 .* outside"):
        load(path, workbook(["n"], *[[1]] * 300, [1, "stray"]))


def test_merged_rows_need_a_type_and_hidden_rows_are_loaded(path):
    book = workbook(["region", "n"], ["north", 1], [None, 2])
    book.active.merge_cells("A2:A3")
    book.active.row_dimensions[3].hidden = True
    with pytest.raises(ParameterError, match=r"'A2:A3'.*--type region=TEXT"):
        load(path, book)
    table = load(path, types={"region": "TEXT"})
    assert table.rows == [("north", 1), (None, 2)]
    assert "Hidden or filtered rows" in table.notes


def test_sheet_is_chosen_only_if_it_is_the_one_with_data(path):
    book = workbook()
    for name in ("Orders", "Lookup"):
        book.create_sheet(name).append([name])
    with pytest.raises(ParameterError, match="several sheets with data: 'Orders', 'Lookup'"):
        load(path, book)
    assert list(load(path, sheet="lookup").columns) == ["Lookup"]
    with pytest.raises(ParameterError, match="no sheet 'Other'"):
        load(path, sheet="Other")
    book["Lookup"].sheet_state = "hidden"
    with pytest.raises(ParameterError, match=r"'Orders', 'Lookup'.*--sheet"):
        load(path, book)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "change", "error", "message"),
    [
        (SHEET, lambda text: text[:-30], ParameterError, "cannot read"),
        (SHEET, lambda text: text.replace('<row r="2"', '<row r="1"'), ParameterError, "out of order"),
        (SHEET, lambda text: f'<!DOCTYPE a [<!ENTITY e "x">]>{text}', ParameterError, "document type"),
        (SHEET, lambda text: text.replace(NAMESPACE, "urn:other"), ParameterError, "Strict"),
        (SHEET, lambda text: text + " " * (9 << 20), LimitExceeded, "uncompressed size"),
        ("xl/workbook.xml", lambda text: text + " " * (9 << 20), LimitExceeded, "uncompressed size"),
        ("xl/workbook.xml", lambda text: "<a/>", ParameterError, "no sheet"),
    ],
    ids=range(7),
)
def test_malformed_workbook_is_refused(path, part, change, error, message):
    workbook(["v"], [1]).save(path)
    rewrite(path, {part: change})
    with pytest.raises(error, match=message):
        load(path)


def test_workbook_that_has_lost_its_styles_is_refused(path):
    workbook(["at"], [NOON]).save(path)
    path.write_bytes(path.read_bytes().replace(b"xl/styles.xml", b"xl/stylez.xml"))
    with pytest.raises(ParameterError, match=r"styles\.xml"):
        load(path)


@pytest.mark.slow
def test_damaged_file_is_refused_or_loads_unchanged(path):
    expected, chance = load(path, workbook(["a", "b"], [1, NOON])).rows, random.Random(1)
    data, refused = path.read_bytes(), 0
    for _ in range(200):
        at = chance.randrange(4, len(data))
        path.write_bytes(data[:at] + bytes([data[at] ^ 1 << chance.randrange(8)]) + data[at + 1 :])
        try:
            assert load(path).rows == expected
        except (ParameterError, LimitExceeded):
            refused += 1
    assert refused


@pytest.mark.slow
def test_memory_does_not_grow_with_the_rows(path):
    with_rows(path, "".join(f'<row r="{n}" ht="15"><c><v>{n}</v></c></row>' for n in range(2, 15_001)))
    with open_workbook(path, "a", lambda part: None) as book:
        tracemalloc.start()
        try:
            assert sum(1 for _ in book.rows(book.sheets[0])) == 15_000
            assert tracemalloc.get_traced_memory()[1] < 3 << 20
        finally:
            tracemalloc.stop()


def test_options_of_other_formats_are_refused(path):
    with pytest.raises(ParameterError, match="`key` applies to json"):
        load(path, workbook(["v"]), key="items")
    path.write_text("v\n1\n")
    with pytest.raises(ParameterError, match="`sheet` applies to xlsx"):
        load(path, sheet="Orders")
    with pytest.raises(ParameterError, match="as an Excel workbook"):
        load(path, kind="xlsx")
