"""Random tables, saved as people save them, load to equal values, or do so with an option that the error names."""

import csv
import gzip
import io
import json
import random
import re

import pytest
from tests.support.table_files import read

from raylite import ParameterError

TEXTS_BY_ENCODING = {
    "cp1250": ["Dvořák", "Wałęsa"],
    "cp1251": ["Иванов", "Москва"],
    "cp1252": ["Zoë", "José"],
    "cp1254": ["Ayşe", "İstanbul"],
    "shift_jis": ["山田", "東京"],
}
UNICODE = ["utf-8", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"]
TITLES = [[["Customers"]], [["Customers, by town"], []], [["# exported today"]], [["Report"], ["Draft"], []]]
NOTES = [
    "Lee, Al",
    "a;b",
    "x|y",
    "two\nlines",
    "Hi Ann,\nsee you",
    "Hi\nThanks,Bob",
    'a 5" disk',
    "it's",
    "plain",
    None,
]
STRAY_QUOTES = ['"Hello', 'she said"', '"Hello"', 'a 5" disk', "plain"]
UNPAIRED_QUOTES = ['"Hello', 'a 5" disk', "plain"]


class Price(float):
    """A number that a person typed, sometimes with a trailing zero."""

    def __str__(self):
        return "9.90" if self == 9.9 else repr(self)


def make_table(rng, texts, notes):
    """Return the values of some columns by name. The first column has no NULL, so no row is empty."""
    count = rng.randint(3, 7)

    def some(values, *certain):
        return rng.sample([*certain, *rng.choices(values, k=count - len(certain))], count)

    first = rng.choice([{"id": list(range(1, count + 1))}, {"#": some(["#1", "# 2", "3"], "#1")}])
    others = {
        "name": some([*texts, "Ada", None], texts[0]),
        "note": some(notes, "plain"),
        "zip": some(["99501", "10115", None], "01234"),
        "version": some(["2.0", "1.9"], "1.1", "1.10"),
        "price": some([-0.25, 1234.5, 7.75, None], 2.5),
        "cost": some([17.25, 100.75], Price(9.9), rng.choice([2.5, 2.25])),
        "chapter": some(["1,2", "2,5"], "1,1", "1,10"),
        "error": some(["ok", "late"], "error"),
        "weight": some([1.234, 12.125]),
        "serial": some([2**63 - 1, -7, 0]),
    }
    return first | {name: others[name] for name in rng.sample(list(others), rng.randint(1, 5))}


def save_csv(rng, table, delimiter, has_quoting):
    """Return the file's name and text, the options that describe it, and the table that it holds."""
    decimal = rng.choice(".,") if delimiter != "," else "."
    rows = [
        [
            str(one).replace(".", decimal) if isinstance(one, float) else "" if one is None else str(one)
            for one in row
        ]
        for row in zip(*table.values(), strict=True)
    ]
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_MINIMAL, csv.QUOTE_ALL]) if has_quoting else None
    first = int("column_2" in table)  # one word above an empty row is a title
    for _ in range(rng.choice([0, 0, 2])):
        rows.insert(rng.randint(first, len(rows)), rng.choice([[], [""] * len(table)]))
    title = rng.choice([[], rng.choice(TITLES)]) if has_quoting else []
    if rng.random() < 0.5:  # a spreadsheet gives every row the same number of fields
        title = [row + [""] * (len(table) - len(row)) for row in title]
    rows = [*title, ["" if name.startswith("column_") else name for name in table], *rows]
    end = rng.choice(["\n", "\r\n", "\r"])
    if has_quoting:
        text = "".join(format_row(row, delimiter, quoting) + end for row in rows)
    else:
        text = "".join(delimiter.join(row) + end for row in rows)
    name = rng.choice(["t.csv", "t.txt", "t.tsv" if delimiter == "\t" else "t.csv"])
    options = {"delimiter": delimiter, "decimal": decimal, "skip_lines": len(title), "quotes": has_quoting}
    return name, rng.choice([text, text.removesuffix(end)]), options, table


def is_text(values):
    return any(isinstance(one, str) for one in values)


def format_row(row, delimiter, quoting):
    csv.writer(line := io.StringIO(), delimiter=delimiter, quoting=quoting).writerow(row)
    return line.getvalue().removesuffix("\r\n")


def save_json(rng, table):
    records = [dict(zip(table, row, strict=True)) for row in zip(*table.values(), strict=True)]
    is_ascii = rng.random() < 0.3
    if rng.random() < 0.4:
        lines = [json.dumps(one, ensure_ascii=is_ascii) for one in records]
        return "t.jsonl", rng.choice(["\n", "\r\n", "\n\n"]).join(lines), {}, table
    document = rng.choice([records, {"total": len(records), "rows": records}, {"page": 1, "rows": records}])
    return (
        "t.json",
        json.dumps(document, ensure_ascii=is_ascii, indent=rng.choice([None, 2])),
        {"key": "rows"},
        table,
    )


def load_as_advised(path, truth, table):
    """Load a file. After each refusal, pass the true values of the options that the error names."""
    options = {}
    while True:
        try:
            return read(path, path.with_name("scratch"), **options), options
        except ParameterError as error:
            named = {one: truth[one] for one in truth.keys() - options.keys() if f"`{one}=" in str(error)}
            if column := re.search(r"--type (\w+)=REAL.*--type \1=TEXT", str(error)):
                assert column[1] not in options.get("types", {})
                kind = "TEXT" if is_text(table[column[1]]) else "REAL"
                named["types"] = options.get("types", {}) | {column[1]: kind}
            if not named:
                raise
            options |= named


def check_saved_table(folder, seed):
    rng = random.Random(seed)
    legacy, texts = rng.choice(list(TEXTS_BY_ENCODING.items()))
    form = rng.choice(["csv", "csv", "csv", "unquoted", "json"])
    delimiter = rng.choice(",;\t|")
    stray_quotes = (
        STRAY_QUOTES if delimiter == "\t" else UNPAIRED_QUOTES
    )  # outside TSV, a pair encloses a field
    table = make_table(rng, texts, stray_quotes if form == "unquoted" else NOTES)
    if form == "unquoted" and delimiter == "," and "chapter" in table:
        table["chapter"] = [one.replace(",", ".") for one in table["chapter"]]
    if form == "csv" and rng.random() < 0.1:  # a header that lacks a name, above a word and then numbers
        first, values = next(iter(table.items()))
        table = {
            first: [f"p{'x' * at}" for at in range(len(values))],
            "column_2": ["old", *"345678"][: len(values)],
        }
    name, text, truth, table = (
        save_json(rng, table) if form == "json" else save_csv(rng, table, delimiter, form == "csv")
    )
    encoding = rng.choice([legacy, rng.choice(UNICODE), rng.choice(UNICODE)])
    (folder / name).write_bytes(rng.choice([bytes, bytes, gzip.compress])(text.encode(encoding)))
    loaded, options = load_as_advised(folder / name, truth | {"encoding": encoding}, table)
    expected = list(zip(*table.values(), strict=True))
    assert (list(loaded.columns), repr(loaded.rows)) == (list(table), repr(expected)), (seed, text, options)
    has_clear_header = (
        not truth.get("skip_lines") and "column_2" not in table and ("id" in table or "error" not in table)
    )
    if form == "csv" and has_clear_header and delimiter != "\t" and "weight" not in table:
        assert options.keys() <= {"encoding", "types"}, (seed, text, options)  # nothing else is ambiguous
    ambiguous = {"version", "chapter"} | ({"cost"} if 2.5 in table.get("cost", ()) else set())
    assert options.get("types", {}).keys() <= ambiguous, (seed, text, options)


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("first_seed", range(0, 400, 20))
def test_saved_table_loads_to_equal_values(tmp_path, first_seed):
    for seed in range(first_seed, first_seed + 20):
        check_saved_table(tmp_path, seed)
