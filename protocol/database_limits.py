"""The settings of one database: one record, which the catalogue stores and the registry delivers to the primary.

The HTTP body, the type checks and the stored form follow from the record's fields.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from raylite.protocol import limits
from raylite.protocol.errors import Error, NotAllowed, ParameterError, StatementError
from raylite.protocol.json_encoding import make_json_encodable

MIN_MAX_BYTES: Final = 4096
"""The size of an empty database, which is one page."""
_SQLITE_READONLY: Final = 8
_SQLITE_FULL: Final = 13

LimitChanges = Mapping[str, object]
"""New values for some fields of `DatabaseLimits`."""


@make_json_encodable
class DatabaseLimits(msgspec.Struct, frozen=True):
    """The limits of one database, given at its creation or set with `Database.set_limits`.

    Attributes:
        max_bytes: The size beyond which the database does not grow, or None.
        read_only: Whether every write is rejected.
        protected: Whether deleting and restoring the database are rejected.
    """

    max_bytes: int | None = None
    read_only: bool = False
    protected: bool = False


class VersionedLimits(msgspec.Struct, frozen=True):
    """Limits with the number of their changes, by which a primary ignores a delayed message."""

    version: int = 0
    values: DatabaseLimits = DatabaseLimits()

    def changed(self, changes: LimitChanges) -> VersionedLimits:
        """Return the next version. Raises `ParameterError` for an invalid value."""
        return VersionedLimits(self.version + 1, change_limits(self.values, changes))


NO_LIMITS: Final = VersionedLimits()


def change_limits(current: DatabaseLimits, changes: LimitChanges) -> DatabaseLimits:
    """Return a record with some new values. Raise `ParameterError` for an invalid one."""
    if unknown := sorted(changes.keys() - DatabaseLimits.__struct_fields__):
        known = ", ".join(DatabaseLimits.__struct_fields__)
        raise ParameterError(f"{unknown[0]!r:.80} is not a limit", f"The limits are {known}.")
    size = changes.get("max_bytes")
    if size is not None and not (type(size) is int and MIN_MAX_BYTES <= size <= limits.DATABASE_BYTES):
        raise ParameterError(
            f"{size!r} is not a valid size limit",
            f"Use a whole number of bytes from {MIN_MAX_BYTES:,} to {limits.DATABASE_BYTES:,}.",
        )
    for field in msgspec.structs.fields(DatabaseLimits):
        try:
            msgspec.convert(changes.get(field.name, field.default), field.type)
        except msgspec.ValidationError as error:
            wanted = "True or False" if field.type is bool else f"valid ({error})"
            raise ParameterError(f"{field.name} must be {wanted}, not {changes[field.name]!r}") from None
    return msgspec.structs.replace(current, **changes)


def limits_of_new_database(given: DatabaseLimits | None) -> LimitChanges | None:
    """Check a user's argument `limits`, and return its fields, or None if it limits nothing."""
    if not isinstance(given, DatabaseLimits | None):
        raise ParameterError(f"limits must be a raylite.DatabaseLimits, not {type(given).__name__}")
    return None if given is None or given == DatabaseLimits() else msgspec.structs.asdict(given)


def first_limits(changes: LimitChanges | None) -> VersionedLimits:
    """Return the stored limits of a new database. Raise `ParameterError` for an invalid one."""
    return NO_LIMITS.changed(changes) if changes else NO_LIMITS


def check_not_protected(name: str, current: VersionedLimits, action: str) -> None:
    """Raise `NotAllowed` if the database is protected. `action` is a word such as "deleting"."""
    if current.values.protected:
        raise NotAllowed(
            f"{action} the protected database {name!r}",
            f"Remove the protection first: `raylite limits {name} --no-protected`. For a remote system, add `--url`.",
        )


def read_only_error(name: str) -> StatementError:
    """Return the error for a write to a read-only database. Clients do not retry it."""
    message = (
        f"database {name!r} is read-only. To allow writes, run `raylite limits {name} --no-read-only`. "
        "For a remote system, add `--url`"
    )
    return StatementError(message, _SQLITE_READONLY, -1)


def database_full_error(max_bytes: int) -> StatementError:
    """Return the error for a write that needs more than `max_bytes`. Clients do not retry it."""
    message = (
        f"the database would exceed its size limit of {max_bytes:,} bytes. "
        "Delete rows, or raise the limit with `raylite limits`. For a remote system, add `--url`"
    )
    return StatementError(message, _SQLITE_FULL, -1)


def describe_exceeded_limit(error: Error | None) -> str:
    """Return the message of a `read_only_error` or a `database_full_error`, and "" for anything else."""
    if isinstance(error, StatementError) and error.code in (_SQLITE_READONLY, _SQLITE_FULL):
        return error.message
    return ""
