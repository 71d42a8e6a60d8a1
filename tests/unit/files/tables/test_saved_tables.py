"""Random tables, saved as people save them, load to equal values, or do so with an option that the error names."""

import csv
import gzip
import io
import json
import random

import pytest
from tests.table_files import read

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
NOTES = ["Lee, Al", "a;b", "x|y", "two\nlines", 'a 5" disk', "it's", "plain", None]
STRAY_QUOTES = ['"Hello', 'she said"', '"Hello"', 'a 5" disk', "plain"]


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
        "weight": some([1.234, 12.125]),
        "serial": some([2**63 - 1, -7, 0]),
    }
    return first | {name: others[name] for name in rng.sample(list(others), rng.randint(1, 5))}


def save_csv(rng, table, has_quoting):
    """Return the file's name and text, and the options that describe it."""
    delimiter = rng.choice(",;\t|")
    decimal = rng.choice(".,") if delimiter != "," else "."
    rows = [
        [
            str(one).replace(".", decimal) if type(one) is float else "" if one is None else str(one)
            for one in row
        ]
        for row in zip(*table.values(), strict=True)
    ]
    for _ in range(rng.choice([0, 0, 2])):
        rows.insert(rng.randint(0, len(rows)), rng.choice([[], [""] * len(table)]))
    title = rng.choice([[], rng.choice(TITLES)]) if has_quoting else []
    if rng.random() < 0.5:  # a spreadsheet gives every row the same number of fields
        title = [row + [""] * (len(table) - len(row)) for row in title]
    rows = [*title, list(table), *rows]
    end = rng.choice(["\n", "\r\n", "\r"])
    if has_quoting:
        quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
        text = "".join(format_row(row, delimiter, quoting) + end for row in rows)
    else:
        text = "".join(delimiter.join(row) + end for row in rows)
    name = rng.choice(["t.csv", "t.txt", "t.tsv" if delimiter == "\t" else "t.csv"])
    options = {"delimiter": delimiter, "decimal": decimal, "skip_lines": len(title), "quotes": has_quoting}
    return name, rng.choice([text, text.removesuffix(end)]), options


def format_row(row, delimiter, quoting):
    csv.writer(line := io.StringIO(), delimiter=delimiter, quoting=quoting).writerow(row)
    return line.getvalue().removesuffix("\r\n")


def save_json(rng, table):
    records = [dict(zip(table, row, strict=True)) for row in zip(*table.values(), strict=True)]
    is_ascii = rng.random() < 0.3
    if rng.random() < 0.4:
        lines = [json.dumps(one, ensure_ascii=is_ascii) for one in records]
        return "t.jsonl", rng.choice(["\n", "\r\n", "\n\n"]).join(lines), {}
    document = rng.choice([records, {"total": len(records), "rows": records}, {"page": 1, "rows": records}])
    return (
        "t.json",
        json.dumps(document, ensure_ascii=is_ascii, indent=rng.choice([None, 2])),
        {"key": "rows"},
    )


def load_as_advised(path, truth):
    """Load a file. After each refusal, pass the true values of the options that the error names."""
    options = {}
    while True:
        try:
            return read(path, path.with_name("scratch"), **options), options
        except ParameterError as error:
            named = {one: truth[one] for one in truth.keys() - options.keys() if f"`{one}=" in str(error)}
            if not named:
                raise
            options |= named


def check_saved_table(folder, seed):
    rng = random.Random(seed)
    legacy, texts = rng.choice(list(TEXTS_BY_ENCODING.items()))
    form = rng.choice(["csv", "csv", "csv", "unquoted", "json"])
    table = make_table(rng, texts, STRAY_QUOTES if form == "unquoted" else NOTES)
    name, text, truth = save_json(rng, table) if form == "json" else save_csv(rng, table, form == "csv")
    if form == "unquoted" and truth["delimiter"] != "\t":  # outside TSV, a pair of quotes encloses a field
        text = text.replace('"Hello"', "Hello")
        table = {
            key: ["Hello" if one == '"Hello"' else one for one in values] for key, values in table.items()
        }
    encoding = rng.choice([legacy, rng.choice(UNICODE), rng.choice(UNICODE)])
    (folder / name).write_bytes(rng.choice([bytes, bytes, gzip.compress])(text.encode(encoding)))
    loaded, options = load_as_advised(folder / name, truth | {"encoding": encoding})
    expected = list(zip(*table.values(), strict=True))
    assert (list(loaded.columns), repr(loaded.rows)) == (list(table), repr(expected)), (seed, text, options)
    if form == "csv" and not truth["skip_lines"] and truth["delimiter"] != "\t" and "weight" not in table:
        assert options.keys() <= {"encoding"}, (seed, text, options)  # nothing else is ambiguous


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("first_seed", range(0, 400, 20))
def test_saved_table_loads_to_equal_values(tmp_path, first_seed):
    for seed in range(first_seed, first_seed + 20):
        check_saved_table(tmp_path, seed)
