"""The records of completed backups (docs/internals/formats.md).

A backup's last write is its record, which has the bookmark of each database. A restore returns to those bookmarks,
whatever an interrupted backup has added since.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import msgspec

from raylite.actors.cold import names
from raylite.actors.cold.codec import decode_single_envelope, encode_envelope
from raylite.actors.cold.store import ObjectInfo, Store, fetch_object
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, NotAllowed, Unreachable

_MAGIC: Final = b"RLCB"
_COMMIT_ATTEMPTS: Final = 5
_NAME: Final = re.compile(rf"{names.BACKUP_RECORDS_FOLDER}/[0-9a-f]{{8}}")


class SavedState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state to which a backup restores one database.

    Attributes:
        bookmark: The last log entry, or None if none was found, as in what a purged database leaves to its forks.
        time_us: That entry's timestamp.
        backup_us: When the backup that saved this state began, or 0 if no record vouches for the state.
    """

    bookmark: Bookmark | None
    time_us: int = 0
    backup_us: int = 0


class BackupRecord(msgspec.Struct, frozen=True, array_like=True):
    """What one backup restores, by database id. `began_us` is 0 if the states were only found in the store."""

    system_id: str
    began_us: int
    states: dict[str, SavedState]


def list_records(store: Store) -> list[ObjectInfo]:
    """List a store's records, the oldest first."""
    return [one for one in store.list(names.BACKUP_RECORDS_FOLDER) if _NAME.fullmatch(one.name)]


def read_last_record(store: Store, system_id: str) -> BackupRecord | None:
    """Return the record of this system's last backup in the store, or None. Raise `Corrupt` if it is damaged."""
    if not (listed := list_records(store)):
        return None
    name = listed[-1].name
    record = decode_single_envelope(_MAGIC, fetch_object(store, name), BackupRecord, name)
    return record if record.system_id == system_id else None


def next_record_number(store: Store) -> int:
    """Return the number for a new record. Damaged records count too."""
    listed = list_records(store)
    return int(listed[-1].name.rpartition("/")[2], 16) + 1 if listed else 0


def write_record(store: Store, number: int, record: BackupRecord) -> bool:
    """Store a record, or return False if another one has this number."""
    name, data = f"{names.BACKUP_RECORDS_FOLDER}/{number:08x}", encode_envelope(_MAGIC, record)
    if not _NAME.fullmatch(name):
        raise Corrupt(store.path_or_url, name, "no number is left for a record", "Back up to a new location.")
    store.put(name, data)
    return store.read(name) == data


def commit_record(store: Store, number: int, record: BackupRecord) -> None:
    """Write a record. If another backup has taken its number, each database gets the state of the later backup."""
    for _ in range(_COMMIT_ATTEMPTS):
        if write_record(store, number, record):
            return
        number = next_record_number(store)
        record = _merge(record, read_last_record(store, record.system_id))
    raise Unreachable(f"the backup {store.path_or_url}", "other backups kept taking the name of its record")


def adopt_record(store: Store, record: BackupRecord) -> None:
    """Add the later states of another location's record, whose objects have been copied to `store`."""
    number, own = next_record_number(store), None
    with suppress(Corrupt):
        own = read_last_record(store, record.system_id)
    if (merged := _merge(record, own)) != own:
        commit_record(store, number, merged)


def _merge(record: BackupRecord, other: BackupRecord | None) -> BackupRecord:
    if other is None:
        return record
    states = sorted([*record.states.items(), *other.states.items()], key=lambda one: one[1].backup_us)
    return BackupRecord(record.system_id, max(record.began_us, other.began_us), dict(states))


def delete_records(cold: Store) -> None:
    """Delete the records that cold storage got as a copy of a backup. They would hide later writes from a restore."""
    with suppress(NotAllowed):  # read access is enough for taking a backup
        for one in list_records(cold):
            cold.delete(one.name)
