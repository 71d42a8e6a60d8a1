"""Read a JSON array of objects, or a sequence of objects such as JSON Lines, as batches."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from itertools import chain, groupby, islice
from typing import Any, Final, TextIO

from raylite.policies import limits
from raylite.policies.errors import LimitExceeded, ParameterError
from raylite.policies.query import Value
from raylite.router.tables.batches import INTEGERS, PLAIN_TYPES, Batch, Kinds, Values
from raylite.router.tables.notes import date_note
from raylite.router.tables.options import ReadOptions, shown
from raylite.router.tables.target import Target, check_column_names
from raylite.router.tables.text_files import TextFile

Record = dict[str, Any]

_BLOCK_CHARACTERS: Final = limits.LOAD_CHUNK_BYTES // 2
_TOKEN_CHARACTERS: Final = 16
"""An error this near to the end of the buffer may be due to a token that the buffer cuts in two."""
_NOT_SPACE: Final = re.compile(r"[^ \t\r\n\ufeff]")
_ENVELOPES: Final = frozenset({"data", "records", "result", "results", "rows"})
_SHAPE: Final = 'The file must hold an array of objects, or one object on each line, such as {"id": 1}.'
_decode: Final = json.JSONDecoder().raw_decode


class _Scanner:
    """Parses objects from a text with a buffer of bounded size. `position` counts the characters consumed."""

    def __init__(self, text: TextIO, name: str) -> None:
        self._text, self._name = text, name
        self._buffer, self._at, self._dropped, self._lines = "", 0, 0, 1

    @property
    def position(self) -> int:
        return self._dropped + self._at

    def records(self) -> Iterator[Record]:
        """Yield the objects at the top level, and those in arrays at the top level."""
        while character := self.peek():
            if character != "[":
                yield self._object()
                continue
            self._at += 1
            while self.peek() != "]":
                yield self._object()
                if self.peek() == ",":
                    self._at += 1
                elif self.peek() != "]":
                    raise self._error("expected ',' or ']'", self._at)
            self._at += 1

    def peek(self) -> str:
        """Skip white space and return the next character, or "" at the end."""
        while not (found := _NOT_SPACE.search(self._buffer, self._at)):
            self._at = len(self._buffer)
            if not self._fill():
                return ""
        self._at = found.start()
        return found[0]

    def _object(self) -> Record:
        if self.peek() != "{":
            raise self._error("expected an object", self._at, _SHAPE)
        while True:
            try:
                record, self._at = _decode(self._buffer, self._at)
            except json.JSONDecodeError as error:
                is_cut = error.pos > len(self._buffer) - _TOKEN_CHARACTERS or error.msg.startswith(
                    "Unterminated"
                )
                if not (is_cut and self._fill()):
                    raise self._error(error.msg.removesuffix(" at"), error.pos) from None
            except (ValueError, RecursionError):
                raise self._error("a number is too long, or the nesting is too deep", self._at) from None
            else:
                assert isinstance(record, dict)
                return record

    def _fill(self) -> bool:
        """Read more text. Reading at least as much as is pending keeps the time for a large object linear."""
        pending = len(self._buffer) - self._at
        if pending > limits.ROW_BYTES:
            raise LimitExceeded(f"an object in {self._name}", pending, limits.ROW_BYTES, "characters", _SHAPE)
        more = self._text.read(max(_BLOCK_CHARACTERS, pending))
        if more:
            self._lines += self._buffer.count("\n", 0, self._at)
            self._buffer, self._dropped, self._at = self._buffer[self._at :] + more, self.position, 0
        return bool(more)

    def _error(self, problem: str, at: int, advice: str = "") -> ParameterError:
        line, rest = self._lines + self._buffer.count("\n", 0, at), self._buffer[at : at + 100]
        if not rest:
            return ParameterError(
                f"{self._name} ends too early, in line {line}", "Check that the file is complete."
            )
        return ParameterError(
            f"cannot read line {line} of {self._name} as JSON: {problem} at {shown(rest.splitlines()[0])}",
            advice,
        )


def json_batches(
    file: TextFile, target: Target, options: ReadOptions, notes: list[str], *, is_document: bool
) -> Iterator[Batch]:
    """Yield the rows. In a document, unlike in JSON Lines, a single object may be an envelope around the rows."""
    with file.open() as text:
        scanner = _Scanner(text, file.name)
        if not scanner.peek() and is_document:
            raise ParameterError(f"there is nothing to load, because {file.name} is empty")
        records = scanner.records()
        if is_document and scanner.peek() == "{":
            first = list(islice(records, 2))
            records = chain(_unwrap(first[0], notes) if len(first) == 1 else first, records)
        block: list[Record] = []
        keys: set[str] = set()
        end, empty = _BLOCK_CHARACTERS, 0
        for number, record in enumerate(records):
            if not record:
                empty += 1
                continue
            if number == empty:
                notes += [note for name, value in record.items() if (note := date_note(name, value))]
            block.append(record)
            keys.update(record)
            if scanner.position > end or len(block) * len(keys) > limits.LOAD_CHUNK_VALUES:
                yield from _batches(block, target, options)
                block, keys, end = [], set(), scanner.position + _BLOCK_CHARACTERS
                file.report()
        yield from _batches(block, target, options)
        if empty:
            notes.append(f"Empty objects were skipped: {empty:,}.")


def _unwrap(document: Record, notes: list[str]) -> list[Record]:
    for key, value in document.items():
        is_rows = isinstance(value, list) and all(isinstance(one, dict) for one in value)
        if is_rows and (len(document) == 1 or key in _ENVELOPES):
            notes.append(f"The rows were taken from the key {shown(key)}, and other keys were ignored.")
            return list(value)
    notes.append("The file holds a single object, which was loaded as one row.")
    return [document]


def _batches(records: Sequence[Record], target: Target, options: ReadOptions) -> Iterator[Batch]:
    """Convert records. A missing key is NULL, unless its column has a default, which needs a batch without it."""
    names = list(dict.fromkeys(chain.from_iterable(records)))
    check_column_names(names)
    defaults = [name for name in names if (column := target.column(name)) and column.has_default]
    for present, group in groupby(records, lambda record: [name in record for name in defaults]):
        rows, absent = list(group), {name for name, found in zip(defaults, present, strict=True) if not found}
        yield {name: _values([row.get(name) for row in rows]) for name in names if name not in absent}


def _values(found: list[Any]) -> Values:
    if PLAIN_TYPES.issuperset(map(type, found)):
        values = Values.of(found)
        if Kinds.LARGE not in values.kinds:
            return values
    return Values.of([_value(one) for one in found])


def _value(value: Any) -> Value:
    match value:
        case int():
            return int(value) if value in INTEGERS else str(value)
        case None | float() | str():
            return value
        case _:
            return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
