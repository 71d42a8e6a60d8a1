"""The type of a column decides how its values are read, whatever the source."""

import csv
import json
import re
import struct

import pyarrow as pa
import pytest
from tests.support.table_files import read

from raylite import ParameterError


@pytest.fixture(params=["csv", "json", "arrow"])
def load(request, tmp_path):
    """Load values into column `v`, which has the declared type."""

    def load(values, declared, **options):
        options["existing"] = {"id": "INTEGER", "v": declared} if declared else None
        if request.param == "arrow":
            return read(pa.table({"id": [1] * len(values), "v": values}), **options)
        path = tmp_path / f"t.{request.param}"
        with path.open("w", newline="") as file:
            if request.param == "json":
                json.dump([{"id": 1, "v": one} for one in values], file)
            else:
                csv.writer(file).writerows([("id", "v"), *[(1, one) for one in values]])
        return read(path, tmp_path / "scratch", **options)

    return load


@pytest.mark.slow
@pytest.mark.parametrize(
    ("declared", "given", "stored", "note"),
    [
        ("BOOLEAN", ["True", "false", " YES", "n", "1", "0", None], [1, 0, 1, 0, 1, 0, None], ""),
        ("BOOL", [True, False], [1, 0], ""),
        ("BOOLEAN", [1.0, 0.0], [1, 0], ""),
        ("BOOLEAN", ["t", "NA"], [1, None], "NULL in place of"),
        ("BIGINT", ["12", " -3 ", "4.0", "1e3"], [12, -3, 4, 1000], ""),
        ("INTEGER", ["9223372036854775807"], [2**63 - 1], ""),
        ("INTEGER", ["9007199254740993", "1.0"], [2**53 + 1, 1], ""),
        ("INTEGER", [2.0, None], [2, None], ""),
        ("INTEGER", ["7", "n/a"], [7, None], "NULL in place of"),
        ("DOUBLE", ["0.1", "-inf"], [0.1, float("-inf")], ""),
        ("REAL", ["0.30000000000000004", "0.10000000000000001"], [0.1 + 0.2, 0.1], ""),
        ("DECIMAL(10,2)", ["12.50", "0.25"], [12.5, 0.25], ""),
        ("NUMERIC", ["9007199254740993", "0.5"], [2**53 + 1, 0.5], ""),
        ("VARCHAR(9)", ["1.10", "007", "true"], ["1.10", "007", "true"], ""),
        ("BLOB", ["\\x00ff", "X'8950'", "x''"], [b"\0\xff", b"\x89P", b""], ""),
        ("BLOB", ["\\x00", "two words"], [b"\0", "two words"], "other values such as 'two words'"),
        ("DATE", ["2024-01-31"], ["2024-01-31"], ""),
        ("DATE", ["31.01.2024"], ["31.01.2024"], "keeps dates"),
        ("INTERVAL", ["1 day"], ["1 day"], ""),
    ],
    ids=str,
)
def test_value_is_read_as_the_type_of_its_column(load, declared, given, stored, note):
    table = load(given, declared)
    assert [repr(row[1]) for row in table.rows] == list(map(repr, stored))
    assert re.search(f"Column 'v' .*{note}", table.notes) if note else not table.notes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("declared", "given", "reason"),
    [
        ("BOOLEAN", ["true", "maybe"], "neither true nor false"),
        ("BOOLEAN", [1, 2], "neither true nor false"),
        ("INTEGER", [1.0, 1.5], "fraction"),
        ("INTEGER", ["1", "many"], "not a number"),
        ("INTEGER", ["1", "9223372036854775808"], "beyond 64 bits"),
        ("REAL", ["1", "1_000"], "not a number"),
        ("REAL", ["1", "١٢"], "not a number"),
        ("DECIMAL(10,2)", ["1.5", "-"], "not a number"),
        ("BLOB", [None, "[0.5, 1]"], "list of numbers.*VECTOR"),
    ],
    ids=str,
)
def test_value_that_does_not_fit_is_refused_with_its_row(load, declared, given, reason):
    with pytest.raises(ParameterError, match=f"column 'v' is [A-Z]+, but row 2 has .*{reason}"):
        load(given, declared)


def test_decimal_option_applies_to_every_source(load):
    assert load(["1.234", "12,5"], "DECIMAL", decimal=",").rows == [(1, 1234), (1, 12.5)]
    assert load(["1,200"], "INTEGER", decimal=".").rows == [(1, 1200)]


def test_types_option_overrides_the_table(load):
    assert load(["1", "many"], "INTEGER", types={"V": "text"}).rows == [(1, "1"), (1, "many")]
    assert load(["yes"], "", types={"v": "BOOLEAN"})[:2] == ({"id": "INTEGER", "v": "INTEGER"}, [(1, 1)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("declared", "given", "kind", "stored"),
    [
        ("INTEGER", "007", "INTEGER", 7),
        ("REAL", 2**53 + 1, "REAL", 2.0**53),
        ("REAL", "9007199254740993.0", "REAL", 2.0**53),
        ("REAL", "1e-999", "REAL", 0.0),
        ("DECIMAL(38,2)", "123456789012345678901.25", "REAL", 1.2345678901234568e20),
        ("STRING", "007", "INTEGER", 7),
    ],
    ids=str,
)
def test_loss_needs_the_types_option(load, declared, given, kind, stored):
    with pytest.raises(ParameterError, match=f"column 'v' .*--type v={kind}"):
        load([given], declared)
    assert load([given], declared, types={"v": kind}).rows == [(1, stored)]


def test_text_that_the_table_turns_into_a_number_is_refused(load):
    with pytest.raises(ParameterError, match="would store the text '007' as a number"):
        load(["007", "x"], "INTEGER", types={"v": "TEXT"})
    assert not load(["7", "x"], "INTEGER", types={"v": "TEXT"}).notes


def test_lists_become_vectors_of_one_length(load):
    table = load([[0.5, 1.0], None], "", types={"v": "VECTOR"})
    assert (table.columns["v"], table.rows) == ("BLOB", [(1, struct.pack("<2f", 0.5, 1)), (1, None)])
    for second, reason in [([1.0], "1 elements, not 2"), ([1e300, 0.0], "too large"), ([None], "not a list")]:
        with pytest.raises(ParameterError, match=f"row 2 .*{reason}"):
            load([[0.5, 1.0], second], "", types={"v": "VECTOR"})


def test_float_keeps_all_digits_in_a_text_column(load):
    assert load([0.1 + 0.2], "TEXT").rows == [(1, "0.30000000000000004")]
