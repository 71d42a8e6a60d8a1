"""Removes expired files and the files of deleted databases, except journals, from a node. All functions block."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from raylite.actors.storage.directory import (
    remove_database_directories,
    remove_unlocked_scratch_folders,
    remove_unused_directories,
)
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.fork_clones import ForkClones
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import BookmarkError, Error
from raylite.runtime.platform.machine import wall_seconds

PAST_FILE_PERIOD_SECONDS: Final = 86_400.0
"""The cache of past states starts afresh in each such period, so that it does not outlive the history."""
_BOOKMARK_CHARACTERS: Final = len(str(empty_log_bookmark("")))
_UNLABELLED_TRANSFER_FILE_PATTERN: Final = re.compile(r"\.?[0-9a-f]{16}(\..*)?")
"""The name of a gateway's temporary file before format 7, which does not say whose data the file holds."""


def remove_database_files(data_directory: Path, database_id: str) -> None:
    """Delete the files of a database's primary and replicas, and its cached past states.

    Raises `Unreachable` while a process uses the database's directories, and OSError if the disk fails.
    """
    remove_database_directories(data_directory / "databases" / database_id)
    _remove_all((data_directory / "past").glob(f"{database_id}.*"))


def erase_database_files(data_directory: Path, database_id: str) -> None:
    """Durably delete every file that may hold a database's data. Raises the errors of `remove_database_files`."""
    roots = [data_directory, *_list_discarded_systems(data_directory)]
    for root in roots:
        remove_database_files(root, database_id)
    # A clone does not name its parent. It is only a cache, so another database's fork just opens more slowly.
    ForkClones(data_directory).remove_all_unopened()
    lost = data_directory / "lost"
    remove_unlocked_scratch_folders(lost)
    _remove_all(one for one in lost.glob("*.sqlite") if _is_saved_state_of(one, database_id))
    gateways = sorted(data_directory.glob("gateways/*/"))
    for folder in gateways:
        with suppress(FileNotFoundError):  # the gateway has stopped
            _remove_all(
                one
                for one in folder.iterdir()
                if database_id in one.name or _UNLABELLED_TRANSFER_FILE_PATTERN.fullmatch(one.name)
            )
    for folder in (*(root / "databases" for root in roots), data_directory / "past", lost, *gateways):
        with suppress(FileNotFoundError):
            RealFileSystem().sync_directory(folder)


def remove_expired_files(data_directory: Path) -> None:
    """Delete the unused copies of databases, which can hold rows that have been deleted since. Errors are ignored."""
    remove_unused_directories(data_directory / "databases", limits.UNUSED_COPY_SECONDS)
    now = wall_seconds()
    settled = now - limits.COLD_TEMP_FILE_EXPIRY_SECONDS  # a file of the previous period may still be in use
    for pattern, before in (
        ("past/*", settled - settled % PAST_FILE_PERIOD_SECONDS),
        ("gateways/*/*", now - limits.UNUSED_COPY_SECONDS),  # left by a gateway that was killed
    ):
        for path in sorted(data_directory.glob(pattern)):
            with suppress(OSError):
                if path.stat().st_mtime < before:
                    _remove_all([path])
    with suppress(Error, OSError):
        remove_unlocked_scratch_folders(data_directory / "lost")


def list_discarded_journals(data_directory: Path) -> list[Path]:
    """Return the directories of the journals that `raylite recover --discard-followers` has moved aside."""
    return [
        one for root in _list_discarded_systems(data_directory) for one in sorted(root.glob("followers/*/"))
    ]


def _list_discarded_systems(data_directory: Path) -> list[Path]:
    return sorted(data_directory.glob("aside-*/"))


def _is_saved_state_of(path: Path, database_id: str) -> bool:
    """Return whether `raylite resolve` saved this file from the database, which may have had another name then."""
    try:
        return (
            Bookmark.parse(path.stem[-_BOOKMARK_CHARACTERS:]).history
            == empty_log_bookmark(database_id).history
        )
    except BookmarkError:
        return False


def _remove_all(paths: Iterable[Path]) -> None:
    for path in sorted(paths):
        with suppress(FileNotFoundError):  # its owner, or another follower of this node, was quicker
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
