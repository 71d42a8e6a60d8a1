"""The caller's fault: the same call fails again. Nothing was applied."""

from __future__ import annotations

from raylite.policies.errors.base import Error


class Invalid(Error):
    """The caller's fault: the same call fails again. Nothing was applied."""

    http_status = 400


class StatementError(Invalid):
    """SQLite refused a statement. Fields: message, extended result code, offset in the SQL (-1: unknown)."""

    def __init__(self, message: str, code: int = 1, offset: int = -1) -> None:
        super().__init__(message, code, offset)
        self.message, self.code, self.offset = message, code, offset

    def __str__(self) -> str:
        at = f" at offset {self.offset}" if self.offset >= 0 else ""
        return f"{self.message}{at} (SQLite result {self.code}). Nothing was applied."


class ConstraintError(StatementError):
    """A constraint refused the write; fields as `StatementError`. The transaction was rolled back whole."""

    http_status = 409


class NotAllowed(Invalid):
    """A statement that reaches outside its database, a transaction by hand, or a store that refuses us.

    Fields: what, what to do instead.
    """

    def __init__(self, what: str, instead: str) -> None:
        super().__init__(what, instead)
        self.what, self.instead = what, instead

    def __str__(self) -> str:
        return f"{self.what} is not allowed. Nothing was applied. {self.instead}"


class ParameterError(Invalid):
    """Parameters that do not fit the statement. Field: message."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message

    def __str__(self) -> str:
        return f"{self.message}. Nothing was applied."


class LimitExceeded(Invalid):
    """A size or time limit. Fields: what, size, limit, unit."""

    http_status = 413

    def __init__(self, what: str, size: int | float, limit: int | float, unit: str) -> None:
        super().__init__(what, size, limit, unit)
        self.what, self.size, self.limit, self.unit = what, size, limit, unit

    def __str__(self) -> str:
        return f"{self.what}: {self.size} {self.unit} is over the limit of {self.limit}. Nothing was applied."


class Cancelled(Invalid):
    """Ended by `raylite cancel`, or because its caller had gone. Field: what."""

    def __init__(self, what: str) -> None:
        super().__init__(what)
        self.what = what

    def __str__(self) -> str:
        return f"{self.what} was cancelled. Nothing was applied."


class BookmarkError(Invalid):
    """A bookmark that is malformed, of another database or of a lost history. Fields: bookmark, reason."""

    def __init__(self, bookmark: str, reason: str) -> None:
        super().__init__(bookmark, reason)
        self.bookmark, self.reason = bookmark, reason

    def __str__(self) -> str:
        return f"bookmark {self.bookmark!r} {self.reason}. Nothing was run. Start a session without it."


class DatabaseNotFound(Invalid):
    """No database of that name. Fields: name, id of another one that has it by now, "" if none has."""

    http_status = 404

    def __init__(self, name: str, other: str = "") -> None:
        super().__init__(name, other)
        self.name, self.other = name, other

    def __str__(self) -> str:
        if self.other:
            return f"the database {self.name!r} was deleted, and another one has its name. Connect again for that."
        return f"there is no database named {self.name!r}. Create it: `raylite create {self.name}`."


class QueryNotFound(Invalid):
    """No query of that id is under way. Field: id."""

    http_status = 404

    def __init__(self, number: str) -> None:
        super().__init__(number)
        self.number = number

    def __str__(self) -> str:
        return f"no query {self.number} is under way: it has ended. `raylite queries` lists those that are."


class DatabaseExists(Invalid):
    """That name is taken. Field: name."""

    http_status = 409

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name

    def __str__(self) -> str:
        return f"a database named {self.name!r} exists already. Choose another name, or connect to it."


class ForeignDirectory(Invalid):
    """A directory that belongs to another actor. Fields: directory, whose it is, who asked."""

    http_status = 409

    def __init__(self, directory: str, owner: str, asked: str) -> None:
        super().__init__(directory, owner, asked)
        self.directory, self.owner, self.asked = directory, owner, asked

    def __str__(self) -> str:
        return (
            f"{self.directory} belongs to {self.owner}, not to {self.asked}. Nothing in it was touched. "
            "Start with the directory of this one, or with an empty one."
        )


class InvalidName(Invalid):
    """Not a database or region name. Fields: name, rule."""

    def __init__(self, name: str, rule: str) -> None:
        super().__init__(name, rule)
        self.name, self.rule = name, rule

    def __str__(self) -> str:
        return f"{self.name!r} is not a valid name: {self.rule}."


class UnsupportedVersion(Invalid):
    """Stored data or another process has a version that this release does not support. This is never damage.

    Fields: what was met; its version, such as "format version 4"; a clause that says what this side supports; advice.
    """

    http_status = 409

    def __init__(self, what: str, found: str, supported: str, advice: str) -> None:
        super().__init__(what, found, supported, advice)
        self.what, self.found, self.supported, self.advice = what, found, supported, advice

    def __str__(self) -> str:
        return f"{self.what} has {self.found}, but {self.supported}. {self.advice}"
