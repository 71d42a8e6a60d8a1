"""Reads a catalogue of any format from cold storage or a backup, without a running system."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import apsw
import msgspec

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.restore import restore
from raylite.actors.sqlite.errors import translate_error
from raylite.actors.storage.files import RealFileSystem, translate_disk_full
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import Config, config_with_overrides
from raylite.protocol.errors import ParameterError


class SavedCatalogue(msgspec.Struct, frozen=True):
    """What a recovery or a restore needs to know of a catalogue before a system opens it.

    Attributes:
        time_us: The timestamp of the catalogue's last entry.
        database_ids: The existing databases.
        deleted_us: When each database with a tombstone was deleted, by id.
        erased_ids: The databases whose erasure has begun.
        retention_seconds: The system's retention, or 0 before format 8.
        config: The system's settings, or None before format 8.
    """

    time_us: int
    database_ids: frozenset[str]
    deleted_us: dict[str, int]
    erased_ids: frozenset[str]
    retention_seconds: float
    config: Config | None

    def choose_retention_seconds(self, given: float) -> float:
        """Return the `given` retention, or the recorded one for 0. Raise `ParameterError` if neither exists."""
        if not (seconds := given or self.retention_seconds):
            raise ParameterError(
                "this backup or cold storage does not record the system's retention and settings: "
                "it is from raylite 0.6.0 or earlier, or its system stopped before the first upload",
                "Nothing was changed. Add --retention DAYS, because raylite deletes older history. "
                f"Its default was {limits.COLD_RETENTION_SECONDS / 86_400:g}. "
                "Also give the system's other settings, such as --placement isolated or --set functions=off.",
            )
        return seconds


def read_saved_catalogue(archive: Archive, goal: Bookmark, folder: Path) -> SavedCatalogue:
    """Read the catalogue at the entry `goal`, through a temporary file in `folder`. Raises the errors of `restore`."""
    with translate_disk_full(folder), TemporaryDirectory(prefix="catalogue-", dir=folder) as scratch:
        state = restore(archive, goal, RealFileSystem(), path := Path(scratch, "catalogue"))
        queries = {
            "databases": "SELECT id FROM databases",
            "deleted": "SELECT id, deleted_us FROM deleted",
            "erasures": "SELECT id FROM erasures",
            "settings": "SELECT retention_seconds, changed FROM settings",
        }
        existing, deleted, erased, settings = query_catalogue_file(path, queries)
    retention_seconds, changed = settings[0] if settings else (0.0, None)
    return SavedCatalogue(
        state.time_us,
        frozenset(one for (one,) in existing),
        dict(deleted),
        frozenset(one for (one,) in erased),
        retention_seconds,
        config_with_overrides(msgspec.json.decode(changed)) if changed else None,
    )


def query_catalogue_file(path: Path, sql_by_table: Mapping[str, str], *values: str) -> list[list[Any]]:
    """Return the rows of each query. A query has none if the catalogue's format lacks its table."""
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    try:
        with closing(apsw.Connection(f"{path.absolute().as_uri()}?immutable=1", flags)) as connection:
            return [
                [*connection.execute(sql, values)] if connection.table_exists("main", table) else []
                for table, sql in sql_by_table.items()
            ]
    except apsw.Error as error:
        raise translate_error(error, "the catalogue of databases") from error
