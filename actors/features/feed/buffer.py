"""Hold the changes of a running statement in bounded memory, because SQLite's preupdate hook must not write."""

from __future__ import annotations

import contextlib
import struct
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import IO, Final

import msgspec

from raylite.protocol import limits
from raylite.protocol.errors import StorageFull
from raylite.protocol.features.feed import ChangeFeedEntry, FeedTable, TableHeaderEntry
from raylite.runtime.platform.machine import describe_exception

_MSGPACK_ARRAY_HEADER: Final = struct.Struct(">BI")
_MSGPACK_ARRAY_32_MARKER: Final = 0xDD
"""MessagePack's marker of an array with a length of four bytes."""
_SPILLED_PART_HEADER: Final = struct.Struct(">?I")


class ChangeFeedBuffer:
    """Buffers change feed entries as encoded records: the newest in memory, and the others in a temporary file.

    A record has at most `MAX_CHANGE_FEED_ROW_BYTES`, unless it holds a single change. Such a record is split into parts
    of that size.

    Args:
        folder: The directory for the file.
    """

    def __init__(self, folder: Path) -> None:
        self._spill_directory = folder
        self._in_memory_record = bytearray()
        self._record_entry_count = 0
        self._table_of_last_change: FeedTable | None = None
        self._spill_file: IO[bytes] | None = None

    def __bool__(self) -> bool:
        return self._record_entry_count > 0

    def add(self, entry: ChangeFeedEntry, table: FeedTable | None = None) -> None:
        """Append a change feed entry. `table` is required for a `RowChangeEntry`.

        Raises `StorageFull` if the temporary file cannot be written.
        """
        encoded = msgspec.msgpack.encode(entry)
        entries = 1
        if table is not None and table is not self._table_of_last_change:
            encoded = msgspec.msgpack.encode(TableHeaderEntry(table.name, table.columns)) + encoded
            entries = 2
        if (
            self._record_entry_count
            and _MSGPACK_ARRAY_HEADER.size + len(self._in_memory_record) + len(encoded)
            > limits.MAX_CHANGE_FEED_ROW_BYTES
        ):
            self._spill_record_to_file()
            self.add(entry, table)  # the new record must name the table again
            return
        self._in_memory_record += encoded
        self._record_entry_count += entries
        self._table_of_last_change = table

    def encoded_record_parts(self) -> Iterator[tuple[bytes, bool]]:
        """Yield the buffered records in order, as parts of at most `MAX_CHANGE_FEED_ROW_BYTES`.

        Each part comes with a flag that is True if the next part belongs to the same record. Raises
        `StorageFull` after an I/O error on the temporary file.
        """
        if self._spill_file is not None:
            with self._translate_disk_errors():
                self._spill_file.seek(0)
                while header := self._spill_file.read(_SPILLED_PART_HEADER.size):
                    continues, size = _SPILLED_PART_HEADER.unpack(header)
                    yield self._spill_file.read(size), continues
        if self._record_entry_count:
            yield from self._split_record_into_parts()

    def clear(self) -> None:
        self._reset_in_memory_record()
        spool = self._spill_file
        self._spill_file = None
        if spool is not None:
            with contextlib.suppress(OSError):  # on a full disk, closing fails to write the buffered bytes
                spool.close()

    def _split_record_into_parts(self) -> Iterator[tuple[bytes, bool]]:
        record = (
            _MSGPACK_ARRAY_HEADER.pack(_MSGPACK_ARRAY_32_MARKER, self._record_entry_count)
            + self._in_memory_record
        )
        step = limits.MAX_CHANGE_FEED_ROW_BYTES
        for start in range(0, len(record), step):
            yield record[start : start + step], start + step < len(record)

    def _spill_record_to_file(self) -> None:
        with self._translate_disk_errors():
            if self._spill_file is None:
                self._spill_file = tempfile.TemporaryFile(dir=self._spill_directory)  # noqa: SIM115 - `clear` closes it
            for part, continues in self._split_record_into_parts():
                self._spill_file.write(_SPILLED_PART_HEADER.pack(continues, len(part)))
                self._spill_file.write(part)
        self._reset_in_memory_record()

    def _reset_in_memory_record(self) -> None:
        self._in_memory_record = bytearray()
        self._record_entry_count = 0
        self._table_of_last_change = None

    @contextlib.contextmanager
    def _translate_disk_errors(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            reason = f"the change feed cannot buffer the statement's changes: {describe_exception(error)}"
            raise StorageFull(str(self._spill_directory), reason) from error
