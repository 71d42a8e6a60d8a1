"""raylite's errors in a form from which any release can rebuild them."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import msgspec

from raylite.protocol import errors

REJECTED_CODE: Final = "REQUEST_REJECTED"
"""The `code` of a request that the gateway did not run. A proxy may send the same HTTP status for one that ran."""


class ErrorDetails(msgspec.Struct, omit_defaults=True):
    """The `raylite` field of an error response.

    Attributes:
        name, arguments: The exception's class and the arguments of its constructor.
        category: `invalid`, `unavailable`, `failed` or `may_have_applied`, for a client that does not know the class.
        bookmark: The newest log entry that the query may have seen, or "".
    """

    name: str
    arguments: list[Any]
    category: str
    summary: str
    bookmark: str = ""

    def to_error(self) -> errors.Error:
        """Return the exception, or the base class of its category if this release cannot rebuild it."""
        with suppress(TypeError):
            if type(error := errors.decode(self.name, tuple(self.arguments))) is not errors.Error:
                return error
        kinds = {"invalid": errors.Invalid, "unavailable": errors.Unavailable, "failed": errors.Error}
        kind = kinds.get(self.category)
        return kind(self.summary) if kind else errors.OutcomeUnknown("the gateway", self.summary)


def error_category(error: errors.Error) -> str:
    """Return the value of `ErrorDetails.category`."""
    if error.may_have_applied:
        return "may_have_applied"
    if isinstance(error, errors.Invalid):
        return "invalid"
    return "unavailable" if isinstance(error, errors.Unavailable) else "failed"
