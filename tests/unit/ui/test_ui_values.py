"""Values in the cells of the data browser, and in its downloads."""

import math

import pytest

from raylite.ui.downloads import SPREADSHEET_CSV_FORMAT_NAME, write_rows_to_file
from raylite.ui.values import (
    MAX_CELL_LENGTH,
    format_value_for_editing,
    format_value_for_grid,
    parse_cell_input,
    sqlite_value_sort_key,
)

TEXTS = [
    "",
    " ",
    "NULL",
    "null",
    "12",
    "01234",
    "1e3",
    "Inf",
    "x'01'",
    "'a'",
    "it's",
    "''",
    "'",
    "a\nb",
    "9" * 30,
]
NUMBERS = [0, -1, 2**53 + 1, 2**63 - 1, -(2**63), 620.0, 0.1, 1e22, 1e-7, math.inf, -math.inf]


@pytest.mark.parametrize("is_text", [False, True])
def test_unchanged_editor_text_means_the_same_value(is_text):
    for value in [None, b"", b"\x00\xff", *TEXTS, *([] if is_text else NUMBERS)]:
        assert repr(
            parse_cell_input(format_value_for_editing(value, is_text=is_text), is_text=is_text)
        ) == repr(value)


def test_typed_digits_are_a_number_unless_that_would_change_them():
    typed = ["12", "01234", "1.50", "9223372036854775808", "1_000", "nan", ""]
    assert [parse_cell_input(one, is_text=False) for one in typed] == [12, "01234", 1.5, *typed[3:6], None]
    assert [parse_cell_input(one, is_text=True) for one in typed] == typed


def test_value_that_an_editor_would_change_is_read_only():
    for value in ["x" * (MAX_CELL_LENGTH + 1), bytes(MAX_CELL_LENGTH + 1), "a\r\nb", "a\0b", "caf\udce9"]:
        assert format_value_for_editing(value, is_text=True) is None
        assert len(format_value_for_grid(value).encode()) <= MAX_CELL_LENGTH + 3


def test_results_sort_as_in_sqlite():
    assert sorted(["two", b"", 3.5, None, 1, 2**60], key=sqlite_value_sort_key) == [
        None,
        1,
        3.5,
        2**60,
        "two",
        b"",
    ]


def test_only_the_spreadsheet_download_disarms_formulas(tmp_path):
    for form, expected in (("CSV", "a,a\n=1,-2\n"), (SPREADSHEET_CSV_FORMAT_NAME, "\ufeffa,a\n'=1,-2\n")):
        write_rows_to_file(tmp_path / "rows", form, ["a", "a"], [[("=1", -2)]])
        assert (tmp_path / "rows").read_text("utf-8") == expected


def test_json_download_keeps_columns_that_share_a_name(tmp_path):
    write_rows_to_file(tmp_path / "rows", "JSON Lines", ["a", "a", "a_2"], [[(1, 2, 2**53 + 1)]])
    assert (tmp_path / "rows").read_text() == '{"a":1,"a_3":2,"a_2":9007199254740993}\n'
