"""Translates deprecated arguments of the client API into their replacements."""

from __future__ import annotations

import warnings
from collections.abc import Callable

from raylite.policies.query import Mode

_CALLER_STACK_LEVEL = 3
"""The `stacklevel` that attributes a deprecation warning to the code that called `Session.answer`."""


def translate_answer_arguments(
    mode: Mode | None, together: bool | None, after: str, see: Callable[[str], None]
) -> Mode:
    """Translate the deprecated arguments `together` and `after` of a session's raw query method, `Session.answer`.

    Each gives a deprecation warning. Return the query's mode.

    `together` selects the mode, and the bookmark `after` is passed to `see`.
    """
    if (mode is None) == (together is None):
        raise TypeError("answer() needs exactly one of 'mode' and the deprecated 'together'")
    if mode is None:
        mode = Mode.BATCH if together else Mode.RUN
        message = f"answer(together={together}) is deprecated. Pass mode=Mode.{mode.name}."
        warnings.warn(message, DeprecationWarning, stacklevel=_CALLER_STACK_LEVEL)
    if after:
        message = "answer(after=...) is deprecated. Call the session's see(bookmark) first."
        warnings.warn(message, DeprecationWarning, stacklevel=_CALLER_STACK_LEVEL)
        see(after)
    return mode
