"""Find the rows in JSON that wraps them in other objects, as APIs and `raylite execute --json` do."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import Any, Final

from raylite.files.tables.options import quote_for_message
from raylite.files.tables.target import TargetTable, check_column_names, format_name_list
from raylite.protocol.errors import ParameterError

JsonObject = dict[str, Any]

_CLOUDFLARE_D1_RESULT_KEYS: Final = frozenset({"results", "success", "meta"})
_MAX_ROW_ARRAY_SEARCH_DEPTH: Final = 3
_LOAD_AS_ONE_ROW_ADVICE: Final = "To load the object as one row, pass `kind='jsonl'` or `--format jsonl`."


def extract_rows_from_envelope(
    records: Iterator[JsonObject], target: TargetTable, key: str | None, notes: list[str], *, is_object: bool
) -> Iterator[JsonObject]:
    """Return the row objects of a JSON file, unwrapping any envelope such as `{"data": [...]}`.

    Args:
        records: The file's top-level JSON objects.
        target: The table to load. A key that names one of its columns is never taken for an envelope.
        key: The key that holds the rows in each object, if the caller chose one.
        notes: Receives messages that tell the user where the rows were.
        is_object: Whether the file is a JSON document that starts with an object.
    """
    if key is not None:
        return chain.from_iterable(_rows_at_key(one, key) for one in records)
    first = list(islice(records, 2))
    if is_object and len(first) == 1 and not _is_cloudflare_d1_result(first[0]):
        first = _find_rows_in_wrapper_object(first[0], target, notes)
    records = chain(first, records)
    if first and _is_cloudflare_d1_result(first[0]) and not target.column("results"):
        notes.append("The file holds the result of a query, so the rows were taken from the key 'results'.")
        return _rows_of_cloudflare_d1_results(records)
    return records


def _rows_at_key(document: JsonObject, key: str) -> list[JsonObject]:
    arrays = dict(_find_object_arrays(document, key.count(".") + 1))
    if key not in arrays:
        others = dict(_find_object_arrays(document, _MAX_ROW_ARRAY_SEARCH_DEPTH))
        raise ParameterError(
            f"an object in the file has no array of objects under the key {quote_for_message(key)}",
            f"The keys with such arrays are {format_name_list([*others])}."
            if others
            else "Omit `key=` or `--key`.",
        )
    return arrays[key]


def _find_rows_in_wrapper_object(
    document: JsonObject, target: TargetTable, notes: list[str]
) -> list[JsonObject]:
    is_row = all(map(target.column, document))
    arrays = {} if is_row else dict(_find_object_arrays(document, _MAX_ROW_ARRAY_SEARCH_DEPTH))
    keys = [key for key, rows in arrays.items() if rows]
    if not keys:  # an empty page of an API, or a row that has an empty list
        keys = [key for key in arrays if not _has_other_data(document, arrays[key])][:1]
    if not keys:
        notes.append("The file holds a single object, which was loaded as one row.")
        return [document]
    if _has_other_data(document, arrays[keys[0]]):
        raise ParameterError(
            f"the file's object has rows in {format_name_list(keys)}, but no single array has all its data",
            f"To load only one array, pass its key, as in `key={quote_for_message(keys[0])}` or `--key`. "
            + _LOAD_AS_ONE_ROW_ADVICE,
        )
    notes.append(f"The rows were taken from the key {quote_for_message(keys[0])}.")
    return arrays[keys[0]]


def _has_other_data(
    value: Any, rows: list[JsonObject], depth: int = _MAX_ROW_ARRAY_SEARCH_DEPTH, key: str = ""
) -> bool:
    """Return whether an envelope has more than its rows, their number, a mark of success and empty values."""
    if isinstance(value, dict) and depth:
        return any(_has_other_data(one, rows, depth - 1, name) for name, one in value.items())
    if key in ("success", "ok"):
        return value is not True
    is_count = ("count" in key.lower() or "total" in key.lower()) and value == len(rows)
    return not (value is rows or value in (None, [], {}) or is_count)


def _find_object_arrays(document: JsonObject, depth: int) -> Iterator[tuple[str, list[JsonObject]]]:
    """Yield each array of objects in a JSON document with its key, which is a dotted path for nested objects."""
    for key, value in document.items():
        if isinstance(value, list) and all(isinstance(one, dict) for one in value):
            yield key, value
        elif isinstance(value, dict) and depth > 1:
            yield from ((f"{key}.{inner}", rows) for inner, rows in _find_object_arrays(value, depth - 1))


def _is_cloudflare_d1_result(record: JsonObject) -> bool:
    """Return whether an object is the result of one statement, in the form of Cloudflare D1."""
    return record.keys() >= _CLOUDFLARE_D1_RESULT_KEYS and isinstance(record["results"], list | dict)


def _rows_of_cloudflare_d1_results(results: Iterator[JsonObject]) -> Iterator[JsonObject]:
    has_rows = False
    for result in results:
        rows = _rows_of_cloudflare_d1_result(result)
        if rows and has_rows:
            raise ParameterError(
                "the file holds the rows of several statements",
                "Save the result of one statement. To load them all, pass `key='results'` or `--key results`.",
            )
        has_rows = has_rows or bool(rows)
        yield from rows


def _rows_of_cloudflare_d1_result(result: JsonObject) -> list[JsonObject]:
    match result:
        case {"columns": list(names), "rows": list(rows)} | {
            "results": {"columns": list(names), "rows": list(rows)}
        }:
            check_column_names(names := [str(name) for name in names])
            if all(isinstance(row, list) and len(row) == len(names) for row in rows):
                return [dict(zip(names, row, strict=True)) for row in rows]
        case {"results": list(rows)} if all(isinstance(row, dict) for row in rows):
            return list(rows)
    raise ParameterError(
        "the file starts like the result of a query, but one of its objects has no valid rows"
    )
