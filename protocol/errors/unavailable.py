"""Errors for valid requests that could not run. Nothing was applied, so a retry is safe."""

from __future__ import annotations

from typing import Final

from raylite.protocol.errors.base import NOTHING_APPLIED, Error

_QUERY_NOT_RUN_MESSAGE = "The query was not run."


class Unavailable(Error):
    """The request could not run now. Nothing was applied, so a retry is safe."""

    http_status = 503


class NoQuorum(Unavailable):
    """The database cannot commit writes, because too few of its durability followers are responding.

    Attributes:
        database: The database's name.
        answering: The number of followers that respond.
        needed: The quorum size.
    """

    outcome = _QUERY_NOT_RUN_MESSAGE
    advice = "Run `raylite status` on a cluster node to find the missing followers, and try again when they are back."

    def __init__(self, database: str, answering: int, needed: int) -> None:
        super().__init__(database, answering, needed)
        self.database = database
        self.answering = answering
        self.needed = needed

    def _format_summary(self) -> str:
        if self.answering >= self.needed:
            return f"database {self.database!r} has no quorum: fewer than {self.needed} followers responded in time"
        return (
            f"database {self.database!r} has no quorum: it needs {self.needed} durability followers "
            f"and can reach {self.answering}"
        )


class NotPrimary(Unavailable):
    """The request reached an actor that is not the current primary. The client normally retries by itself.

    Attributes:
        database: The database's name.
        epoch: The epoch of the actor that received the request.
    """

    outcome = _QUERY_NOT_RUN_MESSAGE
    advice = "Try again after the failover."

    def __init__(self, database: str, epoch: int) -> None:
        super().__init__(database, epoch)
        self.database = database
        self.epoch = epoch

    def _format_summary(self) -> str:
        return f"the contacted actor (epoch {self.epoch}) is not the current primary of database {self.database!r}"


class Unreachable(Unavailable):
    """The request could not reach a component that it needs, such as an actor, a node, a directory or cold storage.

    Attributes:
        what: The unavailable component.
        reason: What went wrong.
    """

    outcome = NOTHING_APPLIED
    advice = "Try again, and run `raylite status` on a cluster node if the error persists."

    def __init__(self, what: str, reason: str, advice: str = "") -> None:
        super().__init__(what, reason)
        self.what = what
        self.reason = reason
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return f"{self.what}: {self.reason}"


_COLD_STORAGE_PREFIX: Final = "cold storage "


def cold_storage_name(address: str) -> str:
    """Return the `what` of an `Unreachable` error of the cold storage at a path or URL."""
    return _COLD_STORAGE_PREFIX + address


def is_cold_storage_error(error: Unreachable) -> bool:
    """Return whether an error's `what` comes from `cold_storage_name`."""
    return error.what.startswith(_COLD_STORAGE_PREFIX)


class DrainIncomplete(Unavailable):
    """raylite has not left a node by the end of the wait for its drain.

    Attributes:
        node: The beginning of the node's id.
        reason: Why the wait ended, and what is left to do.
    """

    outcome = "raylite still uses the node."
    advice = "A drain continues in the background unless it was undone. Drain the node again to wait for it."

    def __init__(self, node: str, reason: str) -> None:
        super().__init__(node, reason)
        self.node = node
        self.reason = reason

    def _format_summary(self) -> str:
        return f"node {self.node} is not drained: {self.reason}"


class NotChanged(Unavailable):
    """A database was not deleted or renamed, because its primary or cold storage is not ready for that.

    Attributes:
        what: The change that was not made.
        reason: What stood in its way.
    """

    advice = "Try again, and run `raylite status` on a cluster node if the error persists."

    def __init__(self, what: str, reason: str, advice: str = "") -> None:
        super().__init__(what, reason)
        self.what = what
        self.reason = reason
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return f"{self.what}: {self.reason}"


class KeyForgotten(Unavailable):
    """The primary did not run a write, because it can no longer tell whether the same write was already applied.

    The primary detects duplicate writes by their idempotency keys, and keeps only recent keys.

    The client handles this error itself. If the rejected attempt was the first, the client sends the write again.
    Otherwise, the client raises `OutcomeUnknown`.

    Attributes:
        database: The database's name.
    """

    outcome = "This attempt was not run."
    advice = "Send the write again only if there was no earlier attempt."

    def __init__(self, database: str) -> None:
        super().__init__(database)
        self.database = database

    def _format_summary(self) -> str:
        return f"{self.database}: the primary can no longer check whether this write duplicates an earlier attempt"


class Overloaded(Unavailable):
    """A queue or buffer is full, or the request timed out in a queue.

    Attributes:
        what: A sentence that describes the overload.
        limit: The capacity or length of the queue.
    """

    http_status = 429
    outcome = "The request was not run."
    advice = "Try again later."

    def __init__(self, what: str, limit: int, advice: str = "") -> None:
        super().__init__(what, limit)
        self.what = what
        self.limit = limit
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return self.what


class Interrupted(Unavailable):
    """raylite interrupted the request, for example during a shutdown or failover.

    Attributes:
        what: The interrupted operation.
    """

    outcome = NOTHING_APPLIED
    advice = "Try again."

    def __init__(self, what: str, advice: str = "") -> None:
        super().__init__(what)
        self.what = what
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return f"{self.what} was interrupted"


class TransactionLost(Unavailable):
    """raylite rolled back an open transaction, because of a failover, a time limit or a lost connection.

    Attributes:
        database: The database's name.
        reason: Why the transaction was rolled back.
    """

    outcome = "None of its writes were applied."
    advice = "Run the whole transaction again."

    def __init__(self, database: str, reason: str) -> None:
        super().__init__(database, reason)
        self.database = database
        self.reason = reason

    def _format_summary(self) -> str:
        return f"the transaction on database {self.database!r} was rolled back: {self.reason}"


class CursorLost(Unavailable):
    """The rest of a large result can no longer be read, because of a failover, a restart or an expired cursor.

    Attributes:
        database: The database's name.
        reason: Why the cursor was lost.
    """

    outcome = "The rows that were read so far are only a part of the result."
    advice = "Run the query again."

    def __init__(self, database: str, reason: str) -> None:
        super().__init__(database, reason)
        self.database = database
        self.reason = reason

    def _format_summary(self) -> str:
        return f"a cursor on database {self.database!r} was lost: {self.reason}"


class StorageFull(Unavailable):
    """A disk that the operation needs is full.

    Attributes:
        what: The file, directory or actor that has no space.
        message: A description of the failure.
    """

    http_status = 507
    outcome = NOTHING_APPLIED
    advice = "Free space on that disk, then try again."

    def __init__(self, what: str, message: str) -> None:
        super().__init__(what, message)
        self.what = what
        self.message = message

    def _format_summary(self) -> str:
        return f"{self.what}: {self.message}"


class Unauthorized(Unavailable):
    """A gateway rejected the API token, or two raylite processes have different cluster tokens.

    Unlike after other `Unavailable` errors, a retry does not help. Use another token.

    Attributes:
        what: The process or actor with which authentication failed.
        reason: Why a gateway denied access, or "" if the cluster tokens differ.
    """

    http_status = 401
    outcome = "Nothing was run."
    advice = "Check that both processes belong to the same raylite system."

    def __init__(self, what: str, reason: str = "", advice: str = "") -> None:
        super().__init__(what, reason)
        self.what = what
        self.reason = reason
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        if self.reason:
            return f"{self.what} denied access: {self.reason}"
        return f"authentication with {self.what} failed: the cluster tokens do not match"
