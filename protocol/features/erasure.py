"""Deleted databases, and the report of an erasure."""

from __future__ import annotations

import msgspec

from raylite.protocol.json_encoding import make_json_encodable


@make_json_encodable
class Erasure(msgspec.Struct, frozen=True):
    """What remains of an erased database, returned by `delete_database` with `erase=True`.

    Attributes:
        name: The database's last name.
        database_id: Its id. Erase this id to get a new report, because another database may take the name.
        is_complete: Whether `absent_nodes` and `problems` are empty. If not, the erasure continues in the background.
        absent_nodes: The ids of the storage nodes that are down. Each is erased when it returns.
        problems: Why cold storage, the query statistics or a running node is not erased yet.
        retired_nodes: The ids of the nodes that were drained or replaced. Their disks may still have the data.
        forks: The databases that began as copies of this one, and keep their data. A deleted one appears as its id.
        namesakes: The ids of other deleted databases with the same name, which were not erased.
        last_backup_us: When the last verified backup began, as Unix time in microseconds, or None. No backup is erased.
        may_have_old_versions: Whether cold storage is a bucket, which keeps deleted objects if it has versioning.
    """

    name: str
    database_id: str
    is_complete: bool
    absent_nodes: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    retired_nodes: tuple[str, ...] = ()
    forks: tuple[str, ...] = ()
    namesakes: tuple[str, ...] = ()
    last_backup_us: int | None = None
    may_have_old_versions: bool = False


@make_json_encodable
class DeletedDatabaseInfo(msgspec.Struct, frozen=True):
    """A deleted database whose data is still stored, returned by `list_deleted_databases`.

    Attributes:
        name: The database's last name, which other databases may also have or have had.
        database_id: Its id, which `undelete_database` and an erasure accept in place of the name.
        deleted_us: The time of the deletion, as Unix time in microseconds.
        undelete_until_us: When its retention period ends, or None if it is being erased or cold storage is off.
        is_erasing: Whether its erasure has begun and is not complete.
    """

    name: str
    database_id: str
    deleted_us: int
    undelete_until_us: int | None
    is_erasing: bool


class DeletedPage(msgspec.Struct, frozen=True):
    """Some deleted databases, in the order of their names and ids."""

    databases: tuple[DeletedDatabaseInfo, ...]
