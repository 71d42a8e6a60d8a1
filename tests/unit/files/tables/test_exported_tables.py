"""Random tables that raylite exports as CSV, TSV or JSON load again without an option."""

import random

import pytest
from tests.support.table_files import read

from raylite.files.tables.writers import CsvWriter, JsonWriter

NAMES = ["id", "body", "error", "Price, net", "a;b", "x|y", "first name", 'size"', "#", "two\nlines", "città"]
NAMES_LIKE_DATA = ["2020", "1.5", "a = b", "# note", "[x]", "{a}", "<b>", "--", " a", "SELECT 1"]
PIECES = [*',,;|\t\t\n\n\r"" #', "\r\n", ", ", "Hi Ann", "error", "1", "1.10", "1,234", "NA", "é", "\\"]
VALUES_BY_TYPE = {
    "INTEGER": [0, 1, -7, 2020, 2**63 - 1],
    "REAL": [1.234, -12.125, 2.0, 9.9, 17.25, 0.1 + 0.2, 1e16, 1e-7, float("inf")],
    "BLOB": [b"", b"\0\xff"],
}


def make_column(rng, kind, count):
    """Return values of which one shows the column's type."""
    if kind == "TEXT":
        pool = ["".join(rng.choices(PIECES, k=rng.randint(0, 4))) for _ in range(count)]
        typical = rng.choice(["word", "Hi Ann,\nsee you", "Hi\na\tb", "a\tb\nc"])
    else:
        pool = rng.sample(VALUES_BY_TYPE[kind], 2)
        typical = pool[0]
    return rng.sample([typical, *rng.choices([*pool, None], k=count - 1)], count)


def export(path, names, rows):
    with path.open("wb") as file:
        if path.suffix in (".csv", ".tsv"):
            writer = CsvWriter(file, names, "," if path.suffix == ".csv" else "\t", escape_formulas=False)
        else:
            writer = JsonWriter(file, names, as_lines=path.suffix == ".jsonl")
        writer.write(rows)
        writer.finish(lambda: None)


def check_exported_table(folder, seed):
    rng = random.Random(seed)
    is_new = rng.random() < 0.5
    names = rng.sample(NAMES if is_new else NAMES + NAMES_LIKE_DATA, rng.randint(1, 4))
    kinds = {name: rng.choice(["TEXT", "TEXT", "INTEGER", "REAL", "BLOB"]) for name in names}
    count = rng.randint(1, 5)
    rows = list(zip(*[make_column(rng, kind, count) for kind in kinds.values()], strict=True))
    repeats_name = any(name == str(one).strip() for row in rows for name, one in zip(names, row, strict=True))
    if (
        repeats_name and "INTEGER" not in kinds.values()
    ):  # only the table can show that the first line is a header
        is_new = False
    keeps_empty_text = kinds[names[0]] == "TEXT" or (kinds[names[0]] == "BLOB" and not is_new)
    for suffix in ("csv", "tsv", "json", "jsonl"):
        export(path := folder / f"t.{suffix}", names, rows)
        expected = rows
        if suffix in ("csv", "tsv") and keeps_empty_text:  # a row of only NULLs starts with ""
            expected = [("", *row[1:]) if set(row) == {None} else row for row in rows]
        loaded = read(path, folder / "scratch", existing=None if is_new else kinds)
        if is_new and "json" in suffix:  # JSON does not tell a BLOB from text
            expected = [
                tuple(f"\\x{one.hex()}" if type(one) is bytes else one for one in row) for row in rows
            ]
        assert (list(loaded.columns), repr(loaded.rows)) == (names, repr(expected)), (seed, path.read_bytes())


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("first_seed", range(0, 300, 10))
def test_exported_table_loads_without_an_option(tmp_path, first_seed):
    for seed in range(first_seed, first_seed + 10):
        check_exported_table(tmp_path, seed)
