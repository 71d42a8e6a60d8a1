"""Translates deprecated arguments of the client API into their replacements."""

from __future__ import annotations

import warnings
from collections.abc import Callable

from raylite.protocol.query import Mode

_WARNING_STACK_LEVEL = 3
"""The `stacklevel` that attributes a deprecation warning to the code that called `Session.answer`."""


def query_mode_from_deprecated_args(
    mode: Mode | None, together: bool | None, after: str, see: Callable[[str], None]
) -> Mode:
    """Return the query mode for a call of `Session.answer`, and warn about each deprecated argument.

    Args:
        mode: The query mode, or None if the caller passed `together` instead.
        together: Deprecated. True means `Mode.BATCH`, and False means `Mode.RUN`.
        after: Deprecated. A bookmark that is passed to `see`, or "".
        see: Makes the session's later queries see at least the state at a bookmark.
    """
    if (mode is None) == (together is None):
        raise TypeError("answer() needs exactly one of 'mode' and the deprecated 'together'")
    if mode is None:
        mode = Mode.BATCH if together else Mode.RUN
        message = f"answer(together={together}) is deprecated. Pass mode=Mode.{mode.name}."
        warnings.warn(message, DeprecationWarning, stacklevel=_WARNING_STACK_LEVEL)
    if after:
        message = "answer(after=...) is deprecated. Call the session's see(bookmark) first."
        warnings.warn(message, DeprecationWarning, stacklevel=_WARNING_STACK_LEVEL)
        see(after)
    return mode
