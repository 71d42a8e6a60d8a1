"""The metadata in a node's data directory, which identifies a system (docs/internals/formats.md).

The system's record is created once, in the directory of the process that bootstraps the system. Every node with a
follower gets a copy, so that the system can be started from any of them.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Collection, Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from raylite.actors.follower.ownership import LOCK_FILE, OWNER_FILE, JournalOwner
from raylite.actors.migrations.data_directory import is_copy_in_format_1, upgrade_system_record
from raylite.actors.storage.files import RealFileSystem, translate_disk_full
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG, Config, config_with_overrides, non_default_settings
from raylite.protocol.errors import Corrupt, ForeignDirectory, ParameterError, Unreachable
from raylite.protocol.quorum import Members
from raylite.protocol.system import SystemRecord
from raylite.protocol.versions import DATA_FORMAT_VERSION, check_stored_format_version
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import token_hex

DecodedJsonT = TypeVar("DecodedJsonT")


class JournalDirectory(msgspec.Struct, frozen=True):
    """A follower's journal directory on a disk.

    Attributes:
        follower_number: The follower's number.
        system_id: The system that owns the journal.
        boot_device_inode_id: Identifies the directory itself, so that two paths of one directory on one machine compare
            equal.
    """

    follower_number: int
    system_id: str
    path: str
    boot_device_inode_id: str


class StoredOptions(msgspec.Struct, frozen=True):
    """One node's copy of the options that outlast a start.

    Attributes:
        revision: Orders the copies. It is 0 until they first differ from the defaults, and before release 0.5.0.
        cold: The address of cold storage at the last start, on whichever node. It is "" before release 0.6.0.
    """

    revision: int = 0
    retention_seconds: float = limits.COLD_RETENTION_SECONDS
    config: Config = DEFAULT_CONFIG
    cold: str = ""


class DirectoryContents(msgspec.Struct, frozen=True):
    """The metadata and follower journals that one node's data directory contains.

    Attributes:
        system_record: The identity of the raylite installation, or None if none is stored.
        first_registry_members: The followers that initially replicated the registry's own database.
        next_follower_number: A number above those of all followers that this directory has recorded.
    """

    system_record: SystemRecord | None = None
    first_registry_members: Members | None = None
    next_follower_number: int = 0
    journals: tuple[JournalDirectory, ...] = ()
    options: StoredOptions = StoredOptions()


class _FormatVersion(msgspec.Struct, frozen=True):
    """The `version` field of `system.json`, decoded alone because the other fields differ between versions."""

    version: int


class _NextFollowerNumberFile(msgspec.Struct, frozen=True):
    """The content of `followers.json`: the next unused follower number."""

    next: int


class DataDirectory:
    """The directory in which a node keeps raylite's metadata files, follower journals and database files."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock_descriptor: int | None = None

    def ensure_exists(self) -> None:
        """Create the directory if it does not exist. Raise `ParameterError` if that fails."""
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise ParameterError(
                f"cannot create the data directory {self.path}: {error.strerror}",
                "Choose a path where this user can create a directory.",
            ) from error

    def lock(self) -> None:
        """Create the directory, and lock it until this process ends. Raise `Unreachable` if it is locked."""
        self.check_format_version()
        self.ensure_exists()
        descriptor = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise Unreachable(
                str(self.path),
                "another process has locked this data directory, and raylite cannot connect to that process",
                "Stop that process, or use another data directory. If the process is still starting, try again.",
            ) from None
        self._lock_descriptor = descriptor

    def unlock(self) -> None:
        """Release the directory's lock, if this object holds it."""
        if self._lock_descriptor is not None:
            os.close(self._lock_descriptor)
            self._lock_descriptor = None

    def wait_until_journals_unlocked(self) -> None:
        """Wait until no process has locked a follower's journal here. Raise `Unreachable` if one keeps its lock."""
        # The processes of a cluster that was just killed keep their locks for a while.
        if not self.are_journals_unlocked(3 * limits.DIRECTORY_LOCK_WAIT_SECONDS):
            raise Unreachable(
                str(self.path),
                "another Ray cluster or program is running raylite in this data directory",
                "Stop that cluster or program first, or use another data directory.",
            )

    def are_journals_unlocked(self, seconds: float) -> bool:
        """Return whether no process has locked a follower's journal here. Wait up to `seconds` for each."""
        try:
            for journal in self.read_contents().journals:
                os.close(RealFileSystem().lock(Path(journal.path) / LOCK_FILE, seconds))
        except BlockingIOError:
            return False
        return True

    def ensure_installation_identity(self, elsewhere: Iterable[DirectoryContents] = ()) -> SystemRecord:
        """Store and return the `SystemRecord`, which identifies this raylite installation.

        An existing record, from here or from the other nodes' directories in `elsewhere`, is reused. Otherwise
        a new one is created. Raises `ForeignDirectory` if the directories belong to different installations.
        """
        disks = tuple(elsewhere)
        record = self.find_installation_identity(disks) or _generate_installation_identity()
        members = next(
            (one.first_registry_members for one in disks if one.first_registry_members is not None), None
        )
        self.store_system_identity_and_followers(
            record, members, max((one.next_follower_number for one in disks), default=0)
        )
        return record

    def find_installation_identity(self, disks: Collection[DirectoryContents]) -> SystemRecord | None:
        """Return the existing `SystemRecord` or None, and write nothing. See `ensure_installation_identity`."""
        copies = [
            one.system_record for one in (self.read_contents(), *disks) if one.system_record is not None
        ]
        record = copies[0] if copies else _generate_installation_identity()
        for copy in copies:
            if copy != record:
                ours = f"system {record.system_id}"
                theirs = f"system {copy.system_id}"
                raise ForeignDirectory(f"{self.path} on one of the nodes", theirs, ours)
        for journal in (one for contents in disks for one in contents.journals):
            if journal.system_id != record.system_id:
                theirs = f"follower {journal.follower_number} of system {journal.system_id}"
                raise ForeignDirectory(journal.path, theirs, f"system {record.system_id}")
        return record if copies else None

    def store_system_identity_and_followers(
        self, record: SystemRecord, members: Members | None, next_follower: int
    ) -> None:
        """Store the installation's identity, the registry's initial followers, and the next follower number.

        If `members` is None, no followers are stored. The stored follower number never decreases. Raises
        `ForeignDirectory` if a different `record` is already stored, and `Corrupt` if different `members` are.
        """
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        # A start on a full disk must not write an existing record again.
        if self._read_installation_identity() is None:
            with suppress(FileExistsError):
                self._create_file_atomically("system.json", msgspec.json.encode(record))
        found = self._read_installation_identity()
        if found != record:
            owner = f"system {found.system_id}" if found else "an unknown system"
            raise ForeignDirectory(str(self.path), owner, f"system {record.system_id}")
        # From here on, earlier releases refuse this directory.
        if self.read_format_version() != DATA_FORMAT_VERSION:
            with translate_disk_full(self.path):
                self._replace_file_atomically("system.json", msgspec.json.encode(record))
        if members is not None:
            if self.read_initial_registry_followers() is None:
                with suppress(FileExistsError):
                    self.store_initial_registry_followers(members)
            if self.read_initial_registry_followers() != members:
                raise Corrupt(
                    "the registry's list of followers",
                    str(self.path / "registry.json"),
                    "the nodes have different lists, because raylite's first start was interrupted and then repeated",
                    "Delete this file on the node that was offline when the start was repeated.",
                )
        if next_follower > self._read_next_follower_number():
            self._replace_file_atomically(
                "followers.json", msgspec.json.encode(_NextFollowerNumberFile(next_follower))
            )

    def read_contents(self) -> DirectoryContents:
        """Return the directory's metadata and follower journals. Raise `Corrupt` if a metadata file is invalid."""
        return DirectoryContents(
            self._read_installation_identity(),
            self.read_initial_registry_followers(),
            self._read_next_follower_number(),
            self._list_follower_journal_directories(),
            self._read_options(),
        )

    def check_format_version(self) -> None:
        """Raise `UnsupportedVersion` if the directory has a format that this release does not read."""
        with suppress(Corrupt):  # `read_contents` reports corruption
            self.read_format_version()

    def read_format_version(self) -> int | None:
        found = self._read_json_file("system.json", _FormatVersion)
        if found is None:
            return None
        check_stored_format_version(f"the data directory {self.path}", found.version, DATA_FORMAT_VERSION)
        return found.version

    def _read_installation_identity(self) -> SystemRecord | None:
        """Return the `SystemRecord` from `system.json`, or None if the file does not exist.

        Its version is set to the current one, so that the records of all nodes compare equal midway through an upgrade.
        """
        self.read_format_version()
        found = self._read_json_file("system.json", SystemRecord)
        if found is None:
            return None
        return upgrade_system_record(found, self._read_json_file("system.json", dict[str, Any]) or {})

    def read_initial_registry_followers(self) -> Members | None:
        """Return the followers that initially replicated the registry's database, or None if not yet chosen."""
        return self._read_json_file("registry.json", Members)

    def store_initial_registry_followers(self, members: Members) -> None:
        """Store the followers that initially replicate the registry's database.

        Raises `FileExistsError` if they are already stored.
        """
        self._create_file_atomically("registry.json", msgspec.json.encode(members))

    def read_cold_storage_address(self) -> str:
        """Return the stored address of cold storage, or "" before one was chosen."""
        found = self._read_json_file("cold.json", str) or ""
        return str(self.path / found) if found.startswith("./") else found

    def set_cold_storage_address(self, address: str) -> None:
        """Store the address of cold storage. A folder inside this directory gets a relative path."""
        inside = Path(address).is_relative_to(self.path)
        stored = f"./{Path(address).relative_to(self.path)}" if inside else address
        if stored != self._read_json_file("cold.json", str):
            self._replace_file_atomically("cold.json", msgspec.json.encode(stored))
        if self._read_json_file("home.json", int) != self.path.stat().st_ino:
            self._replace_file_atomically("home.json", msgspec.json.encode(self.path.stat().st_ino))

    def set_last_cold_location(self, address: str) -> None:
        """Store `StoredOptions.cold`."""
        if address != self._read_options().cold:
            self._replace_file_atomically("last-cold.json", msgspec.json.encode(address))

    def update_cold_retention_seconds(self, given: float) -> float:
        """Store and return cold storage's retention period in seconds. With 0, keep the previous period."""
        before = self._read_json_file("retention.json", float) or limits.COLD_RETENTION_SECONDS
        if given not in (0, before):
            self._replace_file_atomically("retention.json", msgspec.json.encode(given))
        return given or before

    def read_wan(self) -> bool:
        """Return whether the last command that started raylite here simulated network delays."""
        return bool(self._read_json_file("wan.json", bool))

    def store_wan(self, wan: bool) -> None:
        """Store the result of `read_wan`."""
        if wan != self.read_wan():
            self._replace_file_atomically("wan.json", msgspec.json.encode(wan))

    def read_config(self) -> Config:
        """Return the settings that the system's previous start stored. Raise `Corrupt` if they are invalid."""
        try:
            return config_with_overrides(self._read_json_file("settings.json", dict[str, Any]))
        except ParameterError as error:
            raise Corrupt(
                "the stored settings",
                str(self.path / "settings.json"),
                error.message,
                "Correct the file, or delete it to return to the default settings.",
            ) from error

    def update_config(self, overrides: Mapping[str, float | str] | Config | None) -> Config:
        """Apply `overrides` to the stored settings, store the result for later starts, and return it."""
        stored = self.read_config()
        config = config_with_overrides(overrides, stored)
        if config != stored:
            self._replace_file_atomically("settings.json", msgspec.json.encode(non_default_settings(config)))
        return config

    def adopt_options(self, disks: Collection[DirectoryContents]) -> None:
        """Take over the newest options of any node, so that it does not matter which node starts the system."""
        self.ensure_exists()
        self.store_options(max((one.options for one in disks), key=lambda one: one.revision))
        own = self._read_options()
        # Before 0.5.0, only a node that had started the system had options, and nothing says whose are the newest.
        earlier = [one.options for one in disks if one.options != StoredOptions(cold=one.options.cold)]
        if earlier and not own.revision:
            self.update_cold_retention_seconds(max(one.retention_seconds for one in earlier))
            if not self.read_cold_storage_address():
                self.update_config(earlier[0].config)

    def revise_options(self, disks: Collection[DirectoryContents]) -> None:
        """Give this directory's options a new revision, if they have changed since the disks were read."""
        own = self._read_options()
        copies = [StoredOptions(), *(one.options for one in disks)]
        if any(one.revision == own.revision and one != own for one in copies):
            # The time puts it after the revision of an interrupted start whose nodes are absent.
            self.store_options(
                msgspec.structs.replace(own, revision=max(own.revision + 1, machine.wall_us()))
            )

    def store_options(self, options: StoredOptions) -> None:
        """Store the options if they are newer than this directory's."""
        if options.revision > self._read_options().revision:
            for name, value in (
                ("retention.json", options.retention_seconds),
                ("settings.json", non_default_settings(options.config)),
                ("last-cold.json", options.cold),
                ("revision.json", options.revision),  # last, so that an interrupted call is repeated
            ):
                self._replace_file_atomically(name, msgspec.json.encode(value))

    def _read_options(self) -> StoredOptions:
        with suppress(Corrupt):  # a damaged copy counts as none, and must not cost the node its followers
            revision = self._read_json_file("revision.json", int) or 0
            cold = self._read_json_file("last-cold.json", str) or ""
            return StoredOptions(revision, self.update_cold_retention_seconds(0), self.read_config(), cold)
        return StoredOptions()

    @property
    def was_copied_since_last_start(self) -> bool:
        """Whether the directory was copied since its last start. A move within its file system does not count."""
        home = self._read_json_file("home.json", int)
        if home is not None:
            return home != self.path.stat().st_ino
        return is_copy_in_format_1(self.path, self.read_cold_storage_address())

    def move_discarded_system_files_aside(self, system_id: str) -> None:
        """Move the files of the raylite installation `system_id`, if it has any here, into a new subdirectory.

        Cold storage stays in place, and nothing is deleted. After an interruption, the next call moves the
        rest, because the files that contain `system_id` move last.
        """
        found = self.read_contents()
        if system_id not in {
            one.system_id for one in (found.system_record, *found.journals) if one is not None
        }:
            return
        folder = self.path / f"aside-{system_id}-{token_hex(4)}"
        folder.mkdir()
        for name in ("databases", "registry.json", "followers.json", "followers", "system.json"):
            if (self.path / name).exists():
                (self.path / name).rename(folder / name)
                self._fsync_directory()

    def _read_next_follower_number(self) -> int:
        found = self._read_json_file("followers.json", _NextFollowerNumberFile)
        return found.next if found else 0

    def _list_follower_journal_directories(self) -> tuple[JournalDirectory, ...]:
        """Return the followers' journals in this directory. Omit those never opened, which have no data."""
        folder = self.path / "followers"
        names = sorted(one.name for one in folder.iterdir()) if folder.is_dir() else []
        found = [_read_journal_directory(folder / name, int(name)) for name in names if name.isdecimal()]
        return tuple(one for one in found if one is not None)

    def _read_json_file(self, name: str, kind: type[DecodedJsonT]) -> DecodedJsonT | None:
        path = self.path / name
        if not path.exists():
            return None
        try:
            return msgspec.json.decode(path.read_bytes(), type=kind)
        except (ValueError, RecursionError) as error:
            raise Corrupt(
                "a file of the data directory", str(path), "the file is not valid JSON in the expected format"
            ) from error

    def _create_file_atomically(self, name: str, data: bytes) -> None:
        """Create a file atomically, and fsync it. Raise `FileExistsError` if it exists."""
        temporary = self._write_temporary_file(name, data)
        try:
            os.link(temporary, self.path / name)
        finally:
            temporary.unlink()
        self._fsync_directory()

    def _replace_file_atomically(self, name: str, data: bytes) -> None:
        self._write_temporary_file(name, data).rename(self.path / name)
        self._fsync_directory()

    def _write_temporary_file(self, name: str, data: bytes) -> Path:
        """Write and fsync a temporary file for `name`, and return its path."""
        temporary = self.path / f".{name}.{token_hex(4)}"
        with ExitStack() as undo:
            descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            undo.callback(temporary.unlink, missing_ok=True)
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
                file.flush()
                machine.current_machine.fsync(file.fileno())
            undo.pop_all()
        return temporary

    def _fsync_directory(self) -> None:
        RealFileSystem().sync_directory(self.path)


def _generate_installation_identity() -> SystemRecord:
    return SystemRecord(DATA_FORMAT_VERSION, token_hex(16), token_hex(16), token_hex(32))


def _read_journal_directory(path: Path, number: int) -> JournalDirectory | None:
    """Describe the journal in a follower's directory, from the file that identifies its owner.

    Return None if that file is missing. Raise `Corrupt` if it cannot be decoded.
    """
    try:
        owner = msgspec.json.decode((path / OWNER_FILE).read_bytes(), type=JournalOwner)
    except FileNotFoundError:
        return None
    except (ValueError, RecursionError) as error:
        raise Corrupt(
            "a follower's journal directory",
            str(path / OWNER_FILE),
            "the file that identifies the follower cannot be decoded",
        ) from error
    stat = path.stat()
    boot = machine.current_machine.boot_id()
    return JournalDirectory(number, owner.system_id, str(path), f"{boot}/{stat.st_dev}/{stat.st_ino}")
