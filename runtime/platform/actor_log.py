"""Writes an actor's events as readable lines to its standard error, which Ray's dashboard shows."""

from __future__ import annotations

import logging
import os
import stat
from collections import deque
from contextlib import suppress
from typing import Any, Final

import msgspec

from raylite.protocol import limits

AUDIT_OUTCOME_SUCCEEDED: Final = "done"
"""The outcome of an administrative action that succeeded."""
_STDERR: Final = 2
_KEPT_LINES: Final = 200
_MAX_LINE_CHARACTERS: Final = 2500


class ActorLogHandler(logging.Handler):
    """Takes the JSON lines of the event log. A full file restarts with its newest lines.

    By default, Ray never rotates a worker's file.
    """

    def __init__(self) -> None:
        super().__init__()
        self._newest: deque[bytes] = deque(maxlen=_KEPT_LINES)

    def emit(self, record: logging.LogRecord) -> None:
        data = describe_event(msgspec.json.decode(record.getMessage())).encode() + b"\n"
        self._newest.append(data)
        with suppress(OSError):  # the disk is full
            file = os.fstat(_STDERR)
            if stat.S_ISREG(file.st_mode) and file.st_size + len(data) > limits.ACTOR_LOG_BYTES:
                os.ftruncate(_STDERR, 0)
                os.lseek(_STDERR, 0, os.SEEK_SET)
                data = b"Older lines were removed. This node's raylite.jsonl has the events.\n" + b"".join(
                    self._newest
                )
            os.write(_STDERR, data)


def describe_event(fields: dict[str, Any]) -> str:
    """Return an event's line, followed by its traceback. No text can start a line, where Ray looks for its markers."""
    database = fields.get("database", "")
    if "what" in fields:  # the reason for a failure can quote a request's data
        outcome = (
            "done"
            if fields["outcome"] == AUDIT_OUTCOME_SUCCEEDED
            else "the outcome is in this node's raylite.jsonl"
        )
        text = f"audit: {fields['what']} {database} by {fields['who'] or 'an unnamed caller'}: {outcome}"
    else:
        text = f"{fields.get('event')}: {fields.get('text')}"
        subject = ":".join(filter(None, (fields.get("role"), database)))
        is_own = database == fields["actor"] or f"{fields['actor']}:".startswith(f"{subject}:")
        if database and not is_own and f" {subject}:" not in text:
            text = f"{subject} {text}"
    line = f"{fields['time'][:19].replace('T', ' ')} {fields['level'].upper()} {text}"
    return "\n    ".join(map(_printable, [line, *fields.get("error", "").splitlines()]))


def _printable(text: str) -> str:
    text = text[:_MAX_LINE_CHARACTERS]
    return text if text.isprintable() else repr(text)[1:-1]
