"""Rewords the advice of errors for a user who has the Settings tab instead of a terminal."""

from __future__ import annotations

import re
from typing import Final

_ADVICE_BY_COMMAND: Final = {
    r"Remove the protection first: `raylite limits \S+ --no-protected`": (
        'First turn off "Protected from delete and restore" in the Settings tab, and save the limits.'
    ),
    r"run `raylite limits \S+ --no-read-only`": 'turn off "Read-only" in the Settings tab, and save the limits.',
    r"raise the limit with `raylite limits`": "raise the size limit in the Settings tab.",
}


def reword_advice(message: str) -> str:
    """Return an error message that names the controls of Settings instead of `raylite limits`."""
    for command, advice in _ADVICE_BY_COMMAND.items():
        message = re.sub(rf"{command}\. For a remote system, add `--url`\.?", advice, message)
    return message
