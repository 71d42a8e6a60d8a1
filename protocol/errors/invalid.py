"""Errors for invalid requests. Nothing was applied, and a retry fails in the same way."""

from __future__ import annotations

from raylite.protocol.errors.base import NOTHING_APPLIED, Error
from raylite.protocol.errors.name_rules import is_database_id, violated_name_rule


class Invalid(Error):
    """The request is invalid. Nothing was applied, and a retry fails in the same way."""

    http_status = 400


class StatementError(Invalid):
    """SQLite rejected a statement, for example for a syntax error or a missing table.

    Attributes:
        message: SQLite's error message.
        code: SQLite's extended result code.
        offset: The position of the error in the SQL, or -1 if SQLite gave none.
    """

    outcome = NOTHING_APPLIED

    def __init__(self, message: str, code: int = 1, offset: int = -1) -> None:
        super().__init__(message, code, offset)
        self.message = message
        self.code = code
        self.offset = offset

    def _format_summary(self) -> str:
        at = f" at offset {self.offset}" if self.offset >= 0 else ""
        return f"{self.message}{at} (SQLite error code {self.code})"


class ConstraintError(StatementError):
    """A write violated a constraint, such as UNIQUE or FOREIGN KEY. The statement or batch was rolled back."""

    http_status = 409


class NotAllowed(Invalid):
    """The operation is not permitted.

    For example, raylite rejects `ATTACH`, and rejects writes to a read-only time travel view. This error is also raised
    when cold storage denies access because of its credentials or permissions.

    Attributes:
        what: The operation that was rejected.
        instead: Advice on what to do instead of the rejected operation.
    """

    outcome = NOTHING_APPLIED

    def __init__(self, what: str, instead: str) -> None:
        super().__init__(what, instead)
        self.what = what
        self.instead = instead
        self.advice = instead

    def _format_summary(self) -> str:
        return f"{self.what} is not allowed"


class ParameterError(Invalid):
    """An argument is invalid, or the bound values do not match the statement's parameters.

    Attributes:
        message: What is wrong with the argument.
    """

    outcome = NOTHING_APPLIED

    def __init__(self, message: str, advice: str = "") -> None:
        super().__init__(message)
        self.message = message
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return self.message


class LimitExceeded(Invalid):
    """A request exceeded a size or time limit.

    Attributes:
        what: The thing that was too large or too slow.
        size: The actual size or duration.
        limit: The largest permitted value.
        unit: The unit of `size` and `limit`.
    """

    http_status = 413
    outcome = NOTHING_APPLIED
    advice = "Split the work into smaller requests."

    def __init__(self, what: str, size: int | float, limit: int | float, unit: str, advice: str = "") -> None:
        super().__init__(what, size, limit, unit)
        self.what = what
        self.size = size
        self.limit = limit
        self.unit = unit
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return f"{self.what} is over the limit: {self.size:,} {self.unit} (limit: {self.limit:,})"


class Cancelled(Invalid):
    """The query was cancelled with `raylite cancel`, or the calling program was interrupted.

    The query's writes were rolled back.

    Attributes:
        what: The query or transaction that was cancelled.
    """

    outcome = NOTHING_APPLIED

    def __init__(self, what: str) -> None:
        super().__init__(what)
        self.what = what

    def _format_summary(self) -> str:
        return f"{self.what} was cancelled"


class FunctionError(Invalid):
    """A function that was passed to `call` could not run, or did not return. Its transaction was rolled back.

    If the function raises an exception, `call` raises that exception, and this error is its `__cause__`.

    Attributes:
        function: The function's name.
        reason: What happened to the function.
        traceback: The traceback in the function's process, or "".
    """

    outcome = NOTHING_APPLIED

    def __init__(self, function: str, reason: str, traceback: str = "", advice: str = "") -> None:
        super().__init__(function, reason, traceback)
        self.function = function
        self.reason = reason
        self.traceback = traceback
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return f"the function {self.function} {self.reason}"

    def __str__(self) -> str:
        return f"{super().__str__()}\n\n{self.traceback}" if self.traceback else super().__str__()


class BookmarkError(Invalid):
    """A bookmark is malformed, belongs to another database, or is not in this database's history.

    Attributes:
        bookmark: The rejected bookmark.
        reason: Why the bookmark was rejected.
    """

    outcome = "Nothing was run."
    advice = "Start a new session without this bookmark."

    def __init__(self, bookmark: str, reason: str, advice: str = "") -> None:
        super().__init__(bookmark, reason)
        self.bookmark = bookmark
        self.reason = reason
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return f"bookmark {self.bookmark!r} {self.reason}"


class ChangeCursorError(Invalid):
    """The change feed cannot continue from a cursor.

    The cursor is malformed or belongs to another database, the changes after it were trimmed, or a restore removed it
    from the database's history.

    Attributes:
        cursor: The rejected cursor.
        reason: Why the cursor was rejected.
    """

    advice = "Take a new snapshot with `snapshot()`, and continue from its cursor."

    def __init__(self, cursor: str, reason: str, advice: str = "") -> None:
        super().__init__(cursor, reason)
        self.cursor = cursor
        self.reason = reason
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return f"the change feed cursor {self.cursor!r} {self.reason}"


class DatabaseNotFound(Invalid):
    """The database does not exist, or was deleted or renamed after the client connected.

    Attributes:
        name: The database's name.
        other: The id of a newer database with the same name, or "" if there is none.
    """

    http_status = 404

    def __init__(self, name: str, other: str = "") -> None:
        super().__init__(name, other)
        self.name = name
        self.other = other
        if other:
            self.advice = "Connect again to use the new database."
        elif is_database_id(name):
            self.advice = "See `raylite list` for existing databases. For a remote system, add `--url`."
        elif rule := violated_name_rule(name):
            self.advice = (
                f"That is not a valid name: {rule}. See `raylite list` for existing databases. "
                "For a remote system, add `--url`."
            )
        else:
            self.advice = (
                f"See `raylite list` for existing databases, or run `raylite create {name}`. "
                "For a remote system, add `--url`."
            )

    def _format_summary(self) -> str:
        if self.other:
            return f"the database {self.name!r} was deleted or renamed, and a new database now has its name"
        return f"there is no database named {self.name!r}"


class QueryNotFound(Invalid):
    """No running query has the id that was passed to `raylite cancel`.

    Attributes:
        number: The query id that was not found.
    """

    http_status = 404
    advice = "It may have finished. `raylite queries` (remotely, with `--url`) lists the running queries."

    def __init__(self, number: str) -> None:
        super().__init__(number)
        self.number = number

    def _format_summary(self) -> str:
        return f"query {self.number} is not running"


class DatabaseExists(Invalid):
    """A database with this name already exists.

    Attributes:
        name: The database name that is already in use.
    """

    http_status = 409
    advice = "Choose another name."

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name

    def _format_summary(self) -> str:
        return f"a database named {self.name!r} already exists"


class ForeignDirectory(Invalid):
    """raylite refused to use a directory, because it holds the data of another raylite system (installation) or actor.

    Attributes:
        directory: The path of the directory.
        owner: The system or actor whose data the directory holds.
        asked: The system or actor that tried to use the directory.
    """

    http_status = 409
    outcome = "Nothing in it was changed."
    advice = "Use the correct directory, or an empty one."

    def __init__(self, directory: str, owner: str, asked: str) -> None:
        super().__init__(directory, owner, asked)
        self.directory = directory
        self.owner = owner
        self.asked = asked

    def _format_summary(self) -> str:
        return f"{self.directory} belongs to {self.owner}, not to {self.asked}"


class InvalidName(Invalid):
    """The name of a database, region, follower or token is not valid.

    Attributes:
        name: The rejected name.
        rule: The naming rule that the name breaks.
    """

    def __init__(self, name: str, rule: str) -> None:
        super().__init__(name, rule)
        self.name = name
        self.rule = rule

    def _format_summary(self) -> str:
        return f"{self.name!r} is not a valid name: {self.rule}"


class UnsupportedVersion(Invalid):
    """Stored data, a cluster, a node or a gateway has a version that this release does not support. The data is intact.

    Attributes:
        what: The file, cluster, node or gateway whose version is unsupported.
        found: The unsupported version, such as "format version 4".
        supported: The part of the message that names the supported versions.
    """

    http_status = 409

    def __init__(self, what: str, found: str, supported: str, advice: str) -> None:
        super().__init__(what, found, supported, advice)
        self.what = what
        self.found = found
        self.supported = supported
        self.advice = advice

    def _format_summary(self) -> str:
        return f"{self.what} has {self.found}, but {self.supported}"


class UndoConflict(Invalid):
    """`Database.undo` cannot reverse the changes, because of a later write, a changed schema or an unsupported table.

    Attributes:
        reason: The cause.
        table: The table that it concerns, or `""`.
    """

    http_status = 409
    outcome = NOTHING_APPLIED
    advice = "Leave the table out of the undo, or fork the earlier state and copy its rows."

    def __init__(self, reason: str, table: str = "", advice: str = "") -> None:
        super().__init__(reason, table)
        self.reason = reason
        self.table = table
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return f"cannot undo the changes: {self.reason}"
