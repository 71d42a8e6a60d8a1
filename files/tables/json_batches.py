"""Read a JSON array of objects, or a sequence of objects such as JSON Lines, as batches."""

from __future__ import annotations

import binascii
import json
import re
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Final, TextIO

import msgspec

from raylite.files.tables.batches import (
    INT64_RANGE,
    SQLITE_VALUE_TYPES,
    ColumnBatch,
    ColumnValues,
    ValueKinds,
)
from raylite.files.tables.conversion import refuse_nan, refuse_rounding, type_mismatch_error
from raylite.files.tables.json_envelopes import JsonObject, extract_rows_from_envelope
from raylite.files.tables.notation import MAX_EXACT_REAL_DIGITS, loses_digits_as_real
from raylite.files.tables.notes import hex_or_base64_text_warning, non_iso_date_warning
from raylite.files.tables.options import (
    TableLoadOptions,
    TargetColumnType,
    column_type_option_hint,
    quote_for_message,
)
from raylite.files.tables.target import TargetTable, check_column_count, check_column_names
from raylite.files.tables.text_files import TextFile, check_empty_row_limit
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, ParameterError
from raylite.protocol.features.table_load import casefold_identifier
from raylite.protocol.query import Value

_READ_BLOCK_CHARACTERS: Final = limits.TABLE_LOAD_CHUNK_BYTES // 2
_MAX_INCOMPLETE_TOKEN_CHARACTERS: Final = 16
"""A syntax error within this many characters of the buffer's end may come from a token that is still incomplete."""
_NON_WHITESPACE_PATTERN: Final = re.compile(r"[^ \t\r\n\ufeff]")
_EXPECTED_STRUCTURE_ADVICE: Final = (
    'The file must hold an array of objects, or one object on each line, such as {"id": 1}.'
)
_UNPREFIXED_HEX_PATTERN: Final = re.compile(r"(?=.*\d)(?:[0-9a-f]{8,}|[0-9A-F]{8,})")
_MAYBE_TOO_PRECISE_PATTERN: Final = re.compile(rb"[\d.]{17}|\d{16}|[eE][-+]?\d{3}")
"""Matches a number that has more digits, or a larger exponent, than a float always keeps."""
_MAX_INTEGER_CHARACTERS: Final = 20


class _RepeatedKeyError(Exception):
    """Raised when a JSON object has the same key twice, so that one of its values would be lost."""


def _dict_rejecting_repeated_keys(pairs: list[tuple[str, Any]]) -> JsonObject:
    record = dict(pairs)
    if len(record) < len(pairs):
        for key, value in pairs:
            if record[key] is not value and record[key] != value:
                raise _RepeatedKeyError(key)
    return record


# A number with a fraction or an exponent stays as it is written, until the type of its column is known.
_decode_json_at_offset: Final = json.JSONDecoder(
    parse_float=msgspec.Raw, parse_constant=msgspec.Raw, object_pairs_hook=_dict_rejecting_repeated_keys
).raw_decode


class _JsonScanner:
    """Parses JSON objects from a text stream, using a buffer of bounded size.

    `consumed_character_count` counts the characters consumed.
    """

    def __init__(self, text: TextIO, name: str) -> None:
        self._text_stream = text
        self._file_name = name
        self._buffer = ""
        self._buffer_offset = 0
        self._buffer_start = 0
        self._buffer_line = 1

    @property
    def consumed_character_count(self) -> int:
        return self._buffer_start + self._buffer_offset

    def read_top_level_objects(self) -> Iterator[JsonObject]:
        """Yield the objects at the top level, and those in arrays at the top level."""
        while character := self.peek():
            if character != "[":
                yield self._parse_object()
                continue
            self._buffer_offset += 1
            while self.peek() != "]":
                yield self._parse_object()
                if self.peek() == ",":
                    self._buffer_offset += 1
                elif self.peek() != "]":
                    raise self._syntax_error("expected ',' or ']'", self._buffer_offset)
            self._buffer_offset += 1

    def peek(self) -> str:
        """Skip white space and return the next character, or "" at the end."""
        while not (found := _NON_WHITESPACE_PATTERN.search(self._buffer, self._buffer_offset)):
            self._buffer_offset = len(self._buffer)
            if not self._fill_buffer():
                return ""
        self._buffer_offset = found.start()
        return found[0]

    def _parse_object(self) -> JsonObject:
        if self.peek() != "{":
            raise self._syntax_error("expected an object", self._buffer_offset, _EXPECTED_STRUCTURE_ADVICE)
        while True:
            try:
                record, self._buffer_offset = _decode_json_at_offset(self._buffer, self._buffer_offset)
            except json.JSONDecodeError as error:
                is_cut = error.pos > len(
                    self._buffer
                ) - _MAX_INCOMPLETE_TOKEN_CHARACTERS or error.msg.startswith("Unterminated")
                if not (is_cut and self._fill_buffer()):
                    raise self._syntax_error(error.msg.removesuffix(" at"), error.pos) from None
            except _RepeatedKeyError as error:
                problem = f"the key {quote_for_message(error.args[0])} has two values in the object"
                raise self._syntax_error(
                    problem, self._buffer_offset, "Rename or remove one of them."
                ) from None
            except (ValueError, RecursionError):
                raise self._syntax_error(
                    "a number is too long, or the nesting is too deep", self._buffer_offset
                ) from None
            else:
                assert isinstance(record, dict)
                return record

    def _fill_buffer(self) -> bool:
        """Read more text into the buffer, and return False at the end of the file.

        Each read at least doubles the unparsed text, so that a large object takes linear time.
        """
        pending = len(self._buffer) - self._buffer_offset
        if pending > limits.ROW_BYTES:
            raise LimitExceeded(
                f"an object in {self._file_name}",
                pending,
                limits.ROW_BYTES,
                "characters",
                _EXPECTED_STRUCTURE_ADVICE,
            )
        more = self._text_stream.read(max(_READ_BLOCK_CHARACTERS, pending))
        if more:
            self._buffer_line += self._buffer.count("\n", 0, self._buffer_offset)
            self._buffer = self._buffer[self._buffer_offset :] + more
            self._buffer_start = self.consumed_character_count
            self._buffer_offset = 0
        return bool(more)

    def _syntax_error(self, problem: str, at: int, advice: str = "") -> ParameterError:
        line = self._buffer_line + self._buffer.count("\n", 0, at)
        rest = self._buffer[at : at + 100]
        if not rest:
            return ParameterError(
                f"{self._file_name} ends too early, in line {line}", "Check that the file is complete."
            )
        return ParameterError(
            f"cannot read line {line} of {self._file_name} as JSON: "
            f"{problem} at {quote_for_message(rest.splitlines()[0])}",
            advice,
        )


def read_json_batches(
    file: TextFile, target: TargetTable, options: TableLoadOptions, notes: list[str], *, is_document: bool
) -> Iterator[ColumnBatch]:
    """Yield a JSON file's rows as batches, and append messages for the user to `notes`.

    `is_document` is false for JSON Lines. If it is true and the file has a single top-level object, the
    rows may be an array inside that object, as in `{"data": [...]}`.
    """
    with file.open() as text:
        scanner = _JsonScanner(text, file.display_name)
        if not scanner.peek() and is_document:
            raise ParameterError(f"there is nothing to load, because {file.display_name} is empty")
        is_object = is_document and scanner.peek() == "{"
        columns = _ColumnBatchBuilder(target, options, notes)
        block: list[JsonObject] = []
        keys: set[str] = set()
        end = _READ_BLOCK_CHARACTERS
        empty = 0
        for record in extract_rows_from_envelope(
            scanner.read_top_level_objects(), target, options.key, notes, is_object=is_object
        ):
            if record:
                block.append(record)
                keys.update(record)
            else:
                empty += 1
            if (
                scanner.consumed_character_count > end
                or len(block) * len(keys) > limits.MAX_VALUES_PER_TABLE_LOAD_CHUNK
            ):
                yield columns.build_batch(block)
                block = []
                keys = set()
                end = scanner.consumed_character_count + _READ_BLOCK_CHARACTERS
                check_empty_row_limit(file.display_name, empty, columns.converted_row_count)
                file.report_progress()
        yield columns.build_batch(block)
        check_empty_row_limit(file.display_name, empty, columns.converted_row_count)
        if empty:
            notes.append(f"Empty objects were skipped: {empty:,}.")


class _ColumnBatchBuilder:
    """Converts JSON objects to batches of columns. Keys that differ only in case are one column, as in SQLite."""

    def __init__(self, target: TargetTable, options: TableLoadOptions, notes: list[str]) -> None:
        self._target = target
        self._load_options = options
        self._user_notes = notes
        self._decoders: dict[str, _JsonColumnDecoder] = {}
        self._folded_columns: dict[bytes, _JsonColumnDecoder] = {}
        self.converted_row_count = 0

    def build_batch(self, records: Sequence[JsonObject]) -> ColumnBatch:
        """Convert the next JSON objects to a batch of columns."""
        spellings: dict[_JsonColumnDecoder, list[str]] = {}
        for key in dict.fromkeys(chain.from_iterable(records)):
            spellings.setdefault(self._decoders.get(key) or self._add_column_for_key(key), []).append(key)
        batch = {}
        for column, keys in spellings.items():
            found = (
                [one.get(keys[0]) for one in records]
                if len(keys) == 1
                else self._merge_keys_differing_in_case(records, keys)
            )
            values = column.convert(found, self.converted_row_count + 1)
            if (existing := self._target.column(column.name)) and existing.has_default:
                absent = [at for at, one in enumerate(records) if one.keys().isdisjoint(keys)]
                values = ColumnValues(values.value_kinds, values.values, row_indexes_using_default=absent)
            batch[column.name] = values
        self.converted_row_count += len(records)
        return batch

    def _add_column_for_key(self, key: str) -> _JsonColumnDecoder:
        check_column_names([key])
        if column := self._folded_columns.get(casefold_identifier(key)):
            self._user_notes.append(
                f"The keys {quote_for_message(column.name)} and {quote_for_message(key)} were loaded into one column."
            )
        else:
            check_column_count(len(self._folded_columns) + 1)
            wanted = self._target.target_type_for_column(key, self._load_options)
            column = self._folded_columns[casefold_identifier(key)] = _JsonColumnDecoder(
                key, wanted, self._load_options, self._user_notes
            )
        self._decoders[key] = column
        return column

    def _merge_keys_differing_in_case(self, records: Sequence[JsonObject], keys: Sequence[str]) -> list[Any]:
        found = []
        for row, record in enumerate(records, self.converted_row_count + 1):
            present = [key for key in keys if key in record]
            if len(present) > 1:
                raise ParameterError(
                    f"row {row} has both {quote_for_message(present[0])} and {quote_for_message(present[1])}; "
                    "SQLite ignores the case of names",
                    "Rename one of them.",
                )
            found.append(record[present[0]] if present else None)
        return found


class _JsonColumnDecoder:
    """Decodes the JSON values of one column. `RowEncoder` then converts them to the column's type."""

    def __init__(
        self, name: str, wanted: TargetColumnType | None, options: TableLoadOptions, notes: list[str]
    ) -> None:
        self._load_options = options
        self.name = name
        self._target_type = wanted
        self._user_notes = notes
        self._has_seen_value = False
        self._has_large_integers = False
        self._has_encoded_blobs: bool | None = None

    def convert(self, found: list[Any], first_row: int) -> ColumnValues:
        """Decode the column's next JSON values to SQLite values."""
        if not self._has_seen_value and (first := next((one for one in found if one is not None), None)):
            self._has_seen_value = True
            if self._target_type is None and (
                note := non_iso_date_warning(self.name, first) or hex_or_base64_text_warning(self.name, first)
            ):
                self._user_notes.append(note)
        if self._target_type in (TargetColumnType.BLOB, TargetColumnType.VECTOR):
            found = self._decode_blobs(found, first_row, self._target_type)
        types = set(map(type, found))
        if msgspec.Raw in types:
            found = self._decode_numbers(found)
        if (
            types - {msgspec.Raw} <= SQLITE_VALUE_TYPES
            and ValueKinds.LARGE_INTEGER not in (values := ColumnValues.from_values(found)).value_kinds
        ):
            return values
        if not self._has_large_integers and any(type(one) is int and one not in INT64_RANGE for one in found):
            self._has_large_integers = True
            if self._target_type is None:
                self._user_notes.append(
                    f"Column {quote_for_message(self.name)} has integers beyond 64 bits, which were stored as text."
                )
        try:
            return ColumnValues.from_values([_to_sqlite_value(one) for one in found])
        except (UnicodeError, RecursionError):
            raise ParameterError(
                f"column {quote_for_message(self.name)} has a value with half of a "
                "Unicode surrogate pair, or nested too deeply"
            ) from None

    def _decode_numbers(self, found: list[Any]) -> list[Any]:
        """Convert the numbers that the parser left as raw JSON text. A TEXT column keeps their digits."""
        if self._target_type is TargetColumnType.TEXT:
            return [_raw_json_number_to_text(one) if type(one) is msgspec.Raw else one for one in found]
        numbers: list[Any] = [one for one in found if type(one) is msgspec.Raw]
        reals = list(map(float, numbers))
        written = b",".join(numbers)
        if b"NaN" in written:
            refuse_nan(self.name, self._load_options)
            return self._decode_numbers([None if one == msgspec.Raw(b"NaN") else one for one in found])
        # Most long numbers are floats that a program printed, and print the same again.
        if msgspec.json.encode(reals)[1:-1] != written and _MAYBE_TOO_PRECISE_PATTERN.search(written):
            if self._target_type in (TargetColumnType.INTEGER, TargetColumnType.NUMERIC):
                found = [_long_whole_number_to_int(one) if type(one) is msgspec.Raw else one for one in found]
            texts = (_raw_json_number_to_text(one) for one in found if type(one) is msgspec.Raw)
            if rounded := next(filter(loses_digits_as_real, texts), ""):
                refuse_rounding(self.name, rounded, self._load_options)
        elif len(numbers) == len(found):
            return reals
        return [float(one) if type(one) is msgspec.Raw else one for one in found]

    def _decode_blobs(self, found: list[Any], first_row: int, wanted: TargetColumnType) -> list[Any]:
        """Decode BLOBs written as base64, as the CLI prints them, or as arrays of bytes, as the HTTP API sends them.

        Ordinary words can be valid base64, so the column must use these notations in every row or in none.
        """
        present = [at for at, one in enumerate(found) if one is not None]
        if not present or self._has_encoded_blobs is False:
            return found
        decoded = list(found)
        for at in present:
            decoded[at] = _decode_blob(found[at], has_byte_arrays=wanted is TargetColumnType.BLOB)
            if decoded[at] is None:
                if self._has_encoded_blobs:
                    problem = f"row {first_row + at} is not in base64 or a list of bytes, as earlier rows are"
                    raise type_mismatch_error(self.name, wanted, problem)
                self._has_encoded_blobs = False
                return found
        if self._has_encoded_blobs is None:
            if all(
                isinstance(found[at], str) and _UNPREFIXED_HEX_PATTERN.fullmatch(found[at]) for at in present
            ):
                problem = (
                    f"row {first_row + present[0]} has {quote_for_message(found[present[0]])}, "
                    "which can be hex or base64"
                )
                raise type_mismatch_error(
                    self.name, wanted, problem, "Write hexadecimal BLOBs as \\x00ff or X'00ff'."
                )
            if all(isinstance(found[at], str) and found[at].isalpha() for at in present):
                problem = f"has {quote_for_message(found[present[0]])}, which can be a word or base64"
                advice = f"To store the text, pass {column_type_option_hint(self.name, 'TEXT')}."
                self._load_options.refuse_loss(self.name, problem, "decode it", wanted, advice)
            self._has_encoded_blobs = True
            notation = "base64" if isinstance(found[present[0]], str) else "lists of bytes"
            self._user_notes.append(
                f"Column {quote_for_message(self.name)} is {wanted}, so its values were read as {notation}."
            )
        return decoded


def _decode_blob(value: Any, *, has_byte_arrays: bool) -> bytes | None:
    try:
        if isinstance(value, str):
            return binascii.a2b_base64(value, strict_mode=True)
        return bytes(value) if has_byte_arrays and isinstance(value, list) else None
    except (ValueError, TypeError):
        return None


def _raw_json_number_to_text(number: msgspec.Raw) -> str:
    return bytes(number).decode()


def _long_whole_number_to_int(number: msgspec.Raw) -> int | msgspec.Raw:
    """Convert a long whole number such as 9007199254740993.0 to an `int`, because a float would round it.

    Return any other raw JSON number unchanged.
    """
    if len(number) <= MAX_EXACT_REAL_DIGITS:
        return number
    whole, _, fraction = _raw_json_number_to_text(number).partition(".")
    return (
        int(whole)
        if fraction and not fraction.strip("0") and len(whole) <= _MAX_INTEGER_CHARACTERS
        else number
    )


def _to_sqlite_value(value: Any) -> Value:
    match value:
        case int():
            return int(value) if value in INT64_RANGE else str(value)
        case None | float() | str() | bytes():
            return value
        case _:
            return msgspec.json.encode(value).decode()
