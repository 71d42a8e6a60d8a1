"""The renderer prints whole values, shows NULL, and lets no value control the terminal."""

import csv
import json
import math
from io import StringIO

import pytest
from rich.cells import cell_len

from raylite.cli.printing.rendering import (
    MAX_ROWS_SAMPLED_FOR_COLUMN_WIDTHS,
    OUTPUT_MODES,
    print_query_result,
)

CONTROLS = "a\x1b[2J\r\n\t\x07\x08\x7f\x9b\u202ez"


def rendered(columns, rows, mode="table", **options):
    file = StringIO()
    assert print_query_result(columns, iter(rows), file, mode, **options) == len(rows)
    return file.getvalue()


def test_table_distinguishes_null_empty_text_and_blobs():
    rows = [(1, None), (22, ""), (None, "NULL"), (0.5, b"\0\xff")]
    assert rendered(["n", "value"], rows).splitlines() == [
        "   n | value",
        "-----+--------",
        "   1 | NULL",
        "  22 | ",
        "NULL | 'NULL'",
        " 0.5 | X'00FF'",
    ]


@pytest.mark.parametrize("mode", OUTPUT_MODES)
def test_every_value_is_whole_in_a_pipe(mode):
    row = [*range(1234567800, 1234567830), "long " * 200 + "end"]
    text = rendered(["id"] * len(row), [row], mode)
    assert all(str(value) in text for value in row)


@pytest.mark.parametrize(
    ("mode", "width"),
    [*((mode, 80) for mode in OUTPUT_MODES), ("table", None), ("line", None), ("markdown", None)],
)
def test_control_characters_are_escaped_in_values_and_names(mode, width):
    text = rendered([CONTROLS], [[CONTROLS]], mode, width=width)
    assert text.replace("\n", "").isprintable()
    assert text.count("2J") == 2
    assert len(text.splitlines()) <= 3


def test_text_of_other_scripts_is_unchanged_and_aligned():
    lines = rendered(["a", "b"], [["東京", "می\u200cروم"], ["x", "👩\u200d💻"]]).splitlines()
    assert lines[2:] == ["東京 | می\u200cروم", "x    | 👩\u200d💻"]


@pytest.mark.parametrize("text", ["word " * 60, "x" * 300, "東京" * 70])
@pytest.mark.parametrize("rows_before", [0, MAX_ROWS_SAMPLED_FOR_COLUMN_WIDTHS])
def test_terminal_folds_a_long_value_without_losing_characters(text, rows_before):
    lines = rendered(["id", "text"], [(1, "ab")] * rows_before + [(2, text)], width=40).splitlines()
    assert max(map(cell_len, lines)) <= 40
    assert "".join(line.partition(" | ")[2] for line in lines[2 + rows_before :]) == text


def test_terminal_gets_one_field_per_line_if_the_columns_do_not_fit():
    columns, rows = [f"c{index}" for index in range(30)], [list(range(1000, 1030))] * 2
    assert rendered(columns, rows, width=80) == rendered(columns, rows, "line")


def test_one_huge_value_does_not_pad_the_other_rows():
    assert len(rendered(["a", "b"], [("x" * 100_000, 1), *[("y", 2)] * 100])) < 120_000


@pytest.mark.parametrize("mode", OUTPUT_MODES)
def test_rows_are_printed_before_the_last_one_arrives(mode):
    file = StringIO()

    def rows():
        yield from [("row",)] * (MAX_ROWS_SAMPLED_FOR_COLUMN_WIDTHS + 2)
        assert file.getvalue().count("row") > MAX_ROWS_SAMPLED_FOR_COLUMN_WIDTHS

    print_query_result(["a"], rows(), file, mode)


@pytest.mark.parametrize(("mode", "delimiter"), [("csv", ","), ("tsv", "\t")])
def test_delimited_text_is_exact_in_a_pipe(mode, delimiter):
    columns, row = ["a,b", "a,b", '"'], [CONTROLS, 'say "hi", ', "NULL"]
    text = rendered(columns, [row], mode)
    assert list(csv.reader(StringIO(text, newline=""), delimiter=delimiter)) == [columns, row]
    assert rendered("abc", [(None, "", 1)], mode, headers=False) == f'{delimiter}""{delimiter}1\n'


def test_json_is_exact_and_keeps_repeated_columns():
    row = [CONTROLS, None, -math.inf, b"\xff", 2**63 - 1]
    expected = {"id": CONTROLS, "id_3": None, "id_2": -math.inf, "b": "/w==", "n": 2**63 - 1}
    columns = ["id", "id", "id_2", "b", "n"]
    for count in range(3):
        assert json.loads(rendered(columns, [row] * count, "json")) == [expected] * count
    assert json.loads(rendered(columns, [row], "jsonl")) == expected


def test_markdown_keeps_markup_as_text():
    lines = rendered(["user_id"], [["<b>*a*|_b_"]], "markdown").splitlines()
    assert lines == ["| user_id |", "| --- |", r"| \<b>\*a\*\|\_b\_ |"]


def test_list_takes_a_separator_and_a_text_for_null():
    assert rendered("ab", [(None, "x")], "list") == "a|b\n|x\n"
    assert rendered("ab", [(None, "x")], "list", headers=False, null="-", separator=";") == "-;x\n"
