"""The names of objects in cold storage, which sort in log order. See docs/internals/formats.md for the layout.

A name only claims what an object holds. Readers check the object's content against its name.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError, Corrupt, ParameterError

LogPositionSortKey = tuple[int, int, bool]
"""A sort key for log positions: the epoch, the sequence number, and whether the entry is complete at the position."""

SNAPSHOT_CHUNK_DIGEST_BYTES: Final = 32
DATABASES_FOLDER: Final = "databases"
DATA_KEYS_FOLDER: Final = "keys"
OPERATOR_KEYS_FOLDER: Final = "operator-keys"
WITHDRAWN_KEYS_FOLDER: Final = "withdrawn-keys"
JURISDICTIONS_FOLDER: Final = "jurisdictions"
DELETED_DATABASES_FOLDER: Final = "deleted"
BACKUP_RECORDS_FOLDER: Final = "backups"
PROBES_FOLDER: Final = "clock"
RETENTION_TIMESTAMPS_FOLDER: Final = "times"
FIRST_RANDOM_UPLOAD_ID: Final = f"{1 << 40:016x}"
"""Every upload id from here on counts as a random one, because no log grows this long."""
_DATABASE_ID_PATTERN: Final = re.compile(r"[A-Za-z0-9_-]{1,128}")
_UPLOAD_ID_PATTERN: Final = re.compile(r"[0-9a-f]{16}")
_TIMESTAMP_PATTERN: Final = re.compile(r"[0-9a-f]{16}")
_IS_ENTRY_COMPLETE_BY_NAME_SUFFIX: Final = {"whole": True, "part": False}
_TRIMMED_SUFFIX: Final = ".trimmed"


def is_valid_database_id(text: str) -> bool:
    """Return whether `text` is a database id that is safe as one component of an object name."""
    return _DATABASE_ID_PATTERN.fullmatch(text) is not None


def archive_folder(database_id: str) -> str:
    """Return the folder of a database's archive.

    Raise `ParameterError` if the id is not valid in an object name.
    """
    if not is_valid_database_id(database_id):
        raise ParameterError(f"{database_id[:200]!r} is not a valid database id for cold storage")
    return f"{DATABASES_FOLDER}/{database_id}"


def database_of_object(name: str) -> str:
    """Return the id of the database in whose archive an object lies, or "" for any other object."""
    return name.split("/")[1] if name.startswith(f"{DATABASES_FOLDER}/") else ""


def data_key_folder(database_id: str) -> str:
    """Return the folder of a database's wrapped data keys."""
    return f"{DATA_KEYS_FOLDER}/{database_id}"


def log_folder(database_id: str) -> str:
    """Return the folder of a database's log segments."""
    return f"{archive_folder(database_id)}/log"


def recovery_staging_folder(database_id: str) -> str:
    """Return the folder that holds log segments copied from followers until a recovery publishes them."""
    return f"{archive_folder(database_id)}/rescued"


def snapshot_folder(database_id: str) -> str:
    """Return the folder of a database's snapshot manifests."""
    return f"{archive_folder(database_id)}/snapshots"


def is_manifest(name: str) -> bool:
    """Return whether `name` is the object name of a snapshot's manifest."""
    return name.split("/")[2:3] == ["snapshots"]


def snapshot_chunk_folder(database_id: str) -> str:
    """Return the folder of a database's own snapshot chunks, as opposed to those that a fork inherits."""
    return f"{archive_folder(database_id)}/chunks"


def fork_retention_pin_folder(database_id: str) -> str:
    """Return the folder of a database's pins: objects that forks write to stop retention from deleting shared data."""
    return f"{archive_folder(database_id)}/forks"


def fork_retention_pin_name(database_id: str, fork_id: str) -> str:
    """Return the name of the pin object that stops retention from deleting what a fork needs of `database_id`."""
    archive_folder(fork_id)
    return f"{fork_retention_pin_folder(database_id)}/{fork_id}"


def fork_id_of_retention_pin(pin: str) -> str:
    """Return the id of the fork that wrote the pin with this object name."""
    return pin.rpartition("/")[2]


def retention_timestamp_object_name(seconds: float) -> str:
    """Return the name of an empty object that records a reading of the store's clock, in seconds since 1970."""
    return f"{RETENTION_TIMESTAMPS_FOLDER}/{int(seconds):016x}"


def parse_retention_timestamp_name(name: str) -> float:
    """Return the reading of the store's clock that an object's name records. Raise `Corrupt` if the name is invalid."""
    return float(_parse_hex_timestamp(name.rpartition("/")[2], name))


def segment_name_prefix(database_id: str, position: Bookmark) -> str:
    """Return how the names of the segments that end in this position's log entry begin.

    A listing that starts after this prefix skips the segments that end before that entry.
    """
    return f"{log_folder(database_id)}/{str(position)[: len('EEEEEEEE-SSSSSSSS-ssssssss')]}"


def snapshot_upload_id(sequence: int) -> str:
    """Return the folder for the new chunks of a snapshot at this sequence number. Before format 6 it was random."""
    return f"{sequence:016x}"


class SegmentName(msgspec.Struct, frozen=True):
    """The object name of a log segment, which holds the log chunks that follow `after_position`, up to `last_position`.

    `last_timestamp_us` is the timestamp of the last log chunk, and `ends_with_complete_entry` says whether that chunk
    completes its entry. `is_trimmed` marks an erasure's copy of a part of another segment, which no merge deletes.
    """

    database_id: str
    after_position: Bookmark
    last_position: Bookmark
    last_timestamp_us: int
    ends_with_complete_entry: bool
    is_trimmed: bool = False

    def __str__(self) -> str:
        end = "whole" if self.ends_with_complete_entry else "part"
        end += _TRIMMED_SUFFIX if self.is_trimmed else ""
        folder = log_folder(self.database_id)
        return f"{folder}/{self.last_position}.{self.after_position}.{self.last_timestamp_us:016x}.{end}"

    @property
    def end_position_sort_key(self) -> LogPositionSortKey:
        """The sort key of the segment's last log position."""
        return self.last_position.epoch, self.last_position.sequence, self.ends_with_complete_entry

    @property
    def entry_count(self) -> int:
        """The number of log entries that begin in the segment."""
        return self.last_position.sequence - self.after_position.sequence

    def spans(self, other: SegmentName) -> bool:
        """Return whether this segment's range is larger than another's and includes it, by the names alone."""
        start, other_start = self.after_position, other.after_position
        return (
            self.entry_count > other.entry_count
            and self.database_id == other.database_id
            and start.epoch <= other_start.epoch
            and start.sequence <= other_start.sequence
            and self.end_position_sort_key >= other.end_position_sort_key
        )

    @classmethod
    def try_parse(cls, name: str) -> SegmentName | None:
        """Parse an object name, or return None if it is not a log segment's."""
        try:
            return cls.parse(name)
        except Corrupt:
            return None

    @classmethod
    def parse(cls, name: str) -> SegmentName:
        """Parse the object name of a log segment. Raise `Corrupt` if it is invalid."""
        database_id, kind, rest = _split_object_name(name)
        parts = rest.removesuffix(_TRIMMED_SUFFIX).split(".")
        if kind != "log" or len(parts) != 4 or parts[3] not in _IS_ENTRY_COMPLETE_BY_NAME_SUFFIX:
            raise Corrupt("cold storage", name, "the object has an invalid name for a log segment")
        last = _parse_bookmark(parts[0], name)
        after = _parse_bookmark(parts[1], name)
        if (after.epoch, after.sequence) > (last.epoch, last.sequence) or after.digest == last.digest:
            raise Corrupt(
                "cold storage", name, "the log segment's name gives an empty or reversed range of log entries"
            )
        return cls(
            database_id,
            after,
            last,
            _parse_hex_timestamp(parts[2], name),
            _IS_ENTRY_COMPLETE_BY_NAME_SUFFIX[parts[3]],
            rest.endswith(_TRIMMED_SUFFIX),
        )


class SnapshotName(msgspec.Struct, frozen=True):
    """The object name of a snapshot's manifest.

    `time_us` is the timestamp of the complete entry `bookmark`.
    """

    database_id: str
    bookmark: Bookmark
    time_us: int

    def __str__(self) -> str:
        return f"{snapshot_folder(self.database_id)}/{self.bookmark}.{self.time_us:016x}"

    @property
    def end_position_sort_key(self) -> LogPositionSortKey:
        return self.bookmark.epoch, self.bookmark.sequence, True

    @classmethod
    def parse(cls, name: str) -> SnapshotName:
        """Parse the object name of a manifest. Raise `Corrupt` if it is invalid."""
        database_id, kind, rest = _split_object_name(name)
        parts = rest.split(".")
        if kind != "snapshots" or len(parts) != 2:
            raise Corrupt("cold storage", name, "the object has an invalid name for a snapshot")
        return cls(database_id, _parse_bookmark(parts[0], name), _parse_hex_timestamp(parts[1], name))


class SnapshotChunkName(msgspec.Struct, frozen=True):
    """The object name of a snapshot chunk: the upload's id (16 hexadecimal digits) and a label of 32 bytes."""

    database_id: str
    upload_id: str
    label: bytes

    def __post_init__(self) -> None:
        if (
            _UPLOAD_ID_PATTERN.fullmatch(self.upload_id) is None
            or len(self.label) != SNAPSHOT_CHUNK_DIGEST_BYTES
        ):
            raise ParameterError(
                "cannot build an object name for a snapshot chunk from invalid parts "
                f"(upload id {self.upload_id[:40]!r}, label of {len(self.label)} bytes)"
            )

    def __str__(self) -> str:
        return f"{snapshot_chunk_folder(self.database_id)}/{self.upload_id}/{self.label.hex()}"


def _split_object_name(name: str) -> tuple[str, str, str]:
    parts = name.split("/")
    if len(parts) != 4 or parts[0] != DATABASES_FOLDER or not is_valid_database_id(parts[1]):
        raise Corrupt("cold storage", name, "the object has an invalid name for a snapshot or log segment")
    return parts[1], parts[2], parts[3]


def _parse_bookmark(text: str, name: str) -> Bookmark:
    try:
        return Bookmark.parse(text)
    except BookmarkError as error:
        raise Corrupt("cold storage", name, "the object's name contains a malformed bookmark") from error


def _parse_hex_timestamp(text: str, name: str) -> int:
    if _TIMESTAMP_PATTERN.fullmatch(text) is None:
        raise Corrupt("cold storage", name, f"invalid timestamp {text[:40]!r} in the object name")
    return int(text, 16)
