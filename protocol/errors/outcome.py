"""Errors after which a write may have taken effect, and the error for corrupt data."""

from __future__ import annotations

from raylite.protocol.errors.base import Error


class PartlyApplied(Error):
    """A call failed after some of its writes were committed, as in a script or with `INSERT OR FAIL`.

    Attributes:
        kind: The class name of the underlying error.
        cause: The underlying error's message.
        kept: A sentence that says which writes were committed.
    """

    http_status = 400
    may_have_applied = True
    advice = "Do not repeat the committed part."

    def __init__(self, kind: str, cause: str, kept: str) -> None:
        super().__init__(kind, cause, kept)
        self.kind = kind
        self.cause = cause
        self.kept = kept

    def _format_summary(self) -> str:
        return f"{self.cause.removesuffix('.')}. {self.kept}"


class OutcomeUnknown(Error):
    """A write may or may not have been committed.

    Before you retry the write, run a query in the same session to check whether the write took effect.

    Attributes:
        database: The database or component that the write was sent to.
        reason: Why the outcome is unknown.
    """

    http_status = 504
    may_have_applied = True
    outcome = "The write may or may not have taken effect."
    advice = "Check whether it did before you retry it."

    def __init__(self, database: str, reason: str) -> None:
        super().__init__(database, reason)
        self.database = database
        self.reason = reason

    def _format_summary(self) -> str:
        return f"{self.database}: {self.reason}"


class NoReply(OutcomeUnknown):
    """A request was sent, but no reply arrived.

    The client converts this error to `OutcomeUnknown`, or to `Unreachable` if the query is known to be read-only.
    """


class StorageFailed(OutcomeUnknown):
    """A disk write or fsync failed. The affected actor restarts and then checks what the disk holds."""

    http_status = 500
    outcome = "The data may or may not be on disk."
    advice = "Check the disk, and check whether the write took effect before you retry it."


class OutcomeNotKept(Error):
    """A write was committed exactly once, but the rows that it returned are not available.

    The first response was lost, and the returned rows were too large for raylite to keep and send again. raylite
    also drops them about five minutes after the write.

    Attributes:
        kept: The maximum size, in bytes, of a result that raylite keeps in case the response must be sent again.
    """

    http_status = 409
    may_have_applied = True
    outcome = "The write was committed once."
    advice = "Do not repeat it. Query for the rows that you need."

    def __init__(self, kept: int) -> None:
        super().__init__(kept)
        self.kept = kept

    def _format_summary(self) -> str:
        return (
            f"the response to a write was lost, and its rows are too large to resend (over {self.kept:,} bytes) "
            "or have expired"
        )


class Corrupt(Error):
    """raylite detected corrupt data and did not use it.

    Attributes:
        what: The kind of data.
        where: The file, object or offset.
        reason: The check that failed.
    """

    outcome = "raylite did not use the corrupt data."
    advice = "See docs/operations/recovery.md if the error persists."

    def __init__(self, what: str, where: str, reason: str, advice: str = "") -> None:
        super().__init__(what, where, reason)
        self.what = what
        self.where = where
        self.reason = reason
        self._override_default_advice(advice)

    def _format_summary(self) -> str:
        return f"corrupt data in {self.what} ({self.where}): {self.reason}"
