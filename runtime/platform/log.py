"""The event log: one JSON line for each event, in a file of the node. Ray gets them as `actor_log` describes.

The lines pass through loggers below `raylite`, so an application can handle them too. A thread writes them, so logging
never blocks.
"""

from __future__ import annotations

import logging
import os
import re
import threading
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from logging.handlers import QueueHandler, QueueListener, WatchedFileHandler
from pathlib import Path
from queue import SimpleQueue
from typing import Final

import msgspec

from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.hosting import is_primary_or_replica
from raylite.protocol.status import ActorStatus
from raylite.protocol.system import database_of_actor
from raylite.runtime.platform import actor_log
from raylite.runtime.platform.machine import Machine

LOG_FILE_NAME: Final = "raylite.jsonl"
AUDIT_OUTCOME_SUCCEEDED: Final = actor_log.AUDIT_OUTCOME_SUCCEEDED
_INFO_EVENTS: Final = frozenset(("state", "solved", "moved", "restored"))
_MAX_QUEUED_LINES: Final = 10_000
"""While the disk hangs, further lines are dropped."""
_NUMBER_IN_MESSAGE_PATTERN: Final = re.compile(r"(?<![\w:.-])\d[\d.,]*")
_ROOT_LOGGER: Final = logging.getLogger("raylite")
_AUDIT_LOGGER: Final = logging.getLogger("raylite.audit")
_EVENT_LOGGER: Final = logging.getLogger("raylite.events")
_DETAIL_LOGGER: Final = logging.getLogger("raylite.details")
_ROOT_LOGGER.addHandler(logging.NullHandler())
_log_queue_listeners: Final[list[QueueListener]] = []
"""The `QueueListener` whose thread writes this process's log file. The list is empty until logging starts."""


class AuditRecord(msgspec.Struct, frozen=True):
    """An administrative action, for the audit log.

    Attributes:
        who: The name of the token's holder. It is "" for a caller inside the Ray cluster, or an unknown one.
        what: The action.
        database: The database as the caller named it, or the token's name for an action on a token.
        outcome: `AUDIT_OUTCOME_SUCCEEDED`, or why the action failed.
    """

    who: str
    what: str
    database: str
    outcome: str


class LogEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """An event log record, which reports a change in an actor's state or problems.

    Attributes:
        event: The kind of change, such as "state", "problem", "solved" or "end".
        text: The new state, the problem, or why the actor ended.
    """

    event: str
    text: str
    role: str = ""
    region: str = ""
    database: str = ""
    epoch: int = 0
    bookmark: str = ""


def write_audit_record(record: AuditRecord) -> None:
    """Log an administrative action."""
    _AUDIT_LOGGER.info(msgspec.json.encode(record).decode())


def write_log_event(event: LogEvent) -> None:
    """Log an event, at WARNING level if it reports a failure."""
    level = logging.INFO if event.event in _INFO_EVENTS else logging.WARNING
    _EVENT_LOGGER.log(level, msgspec.json.encode(event).decode())


def write_detail(event: LogEvent) -> None:
    """Log a frequent event, but not to the node's file, where it would displace problems and audit records."""
    _DETAIL_LOGGER.info(msgspec.json.encode(event).decode())


def event_of(actor: str, event: str, text: str) -> LogEvent:
    """Return an event about the named actor, which need not be the actor of this process."""
    database = database_of_actor(actor) if is_primary_or_replica(actor) else ""
    return LogEvent(event, text, actor.partition(":")[0], database=database)


def log_guest_failure(actor: str, error: BaseException) -> None:
    """Log the exception that stopped a primary or replica inside a shared host process.

    The traceback is included unless the exception is a raylite error.
    """
    event = event_of(actor, "end", f"{type(error).__name__}: {error}")
    _EVENT_LOGGER.warning(
        msgspec.json.encode(event).decode(), exc_info=None if isinstance(error, Error) else error
    )


def status_change_events(before: ActorStatus, now: ActorStatus) -> Iterator[LogEvent]:
    """Yield a log event for each difference between two statuses of an actor.

    A difference is a new state, a new problem or a solved problem.
    """
    if (before.state, before.epoch) != (now.state, now.epoch):
        yield _event_from_actor_status("state", now.state, now)
    for problem in _subtract_problem_messages(now.problems, before.problems):
        yield _event_from_actor_status("problem", problem, now)
    for problem in _subtract_problem_messages(before.problems, now.problems):
        yield _event_from_actor_status("solved", problem, now)


def _subtract_problem_messages(problems: tuple[str, ...], others: tuple[str, ...]) -> list[str]:
    """Return an actor's problem messages that are not among `others`.

    Problems that differ only in their numbers count as equal.
    """
    known = {_strip_numbers_from_message(one) for one in others}
    return [one for one in problems if _strip_numbers_from_message(one) not in known]


def _strip_numbers_from_message(problem: str) -> str:
    """Return a problem's message with its numbers removed, except for numbers that are part of a name."""
    return _NUMBER_IN_MESSAGE_PATTERN.sub("", problem)


def _event_from_actor_status(event: str, text: str, status: ActorStatus) -> LogEvent:
    database = database_of_actor(status.actor) if status.role in ("primary", "replica") else ""
    return LogEvent(event, text, status.role, status.region, database, status.epoch, status.bookmark)


# Output


def start_actor_log(actor: str) -> None:
    """Start writing this process's log to standard error, which must be a Ray worker's. Later calls do nothing."""
    if _log_queue_listeners:
        return
    _ROOT_LOGGER.setLevel(logging.INFO)
    waiting: SimpleQueue[object] = SimpleQueue()
    queued = QueueHandler(waiting)
    queued.addFilter(lambda _: waiting.qsize() < _MAX_QUEUED_LINES)
    queued.setFormatter(_JsonFormatter(actor))
    _ROOT_LOGGER.addHandler(queued)
    _log_queue_listeners.append(QueueListener(waiting, actor_log.ActorLogHandler()))
    _log_queue_listeners[0].start()


def start_logging(folder: Path, actor: str) -> None:
    """Also write the log to a file in `folder`, which all processes of the node share. Later calls do nothing."""
    start_actor_log(actor)
    listener = _log_queue_listeners[0]
    if len(listener.handlers) > 1:
        return
    with suppress(OSError):  # `raylite logs` needs the file, also before the first event
        folder.mkdir(parents=True, exist_ok=True)
        (folder / LOG_FILE_NAME).touch()
    file = _MultiprocessLogFileHandler(folder / LOG_FILE_NAME, delay=True)
    file.addFilter(lambda line: line.name != _DETAIL_LOGGER.name)
    listener.handlers += (file,)


def flush_log_before_exit(seconds: float) -> None:
    """Wait up to `seconds` for queued log lines to be written. Call this before the process exits."""
    for one in _log_queue_listeners:
        ending = threading.Thread(target=one.stop, daemon=True)
        ending.start()
        ending.join(seconds)


class _JsonFormatter(logging.Formatter):
    """Formats a line as JSON: the time, the level and the actor, then the message, which is usually JSON itself."""

    def __init__(self, actor: str) -> None:
        super().__init__()
        self._actor_name = actor

    def format(self, record: logging.LogRecord) -> str:
        message = record.getMessage()
        head = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "actor": self._actor_name,
        }
        try:
            more = msgspec.json.decode(message, type=dict[str, object])
        except msgspec.DecodeError:
            more = {"event": "log", "text": message}
        if record.exc_info:
            more["error"] = self.formatException(record.exc_info)
        return msgspec.json.encode(head | more).decode()


class _MultiprocessLogFileHandler(WatchedFileHandler):
    """Appends to a log file that several processes share. The process that finds the file full rotates it."""

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):  # a full disk is reported on standard error
            Path(self.baseFilename).parent.mkdir(parents=True, exist_ok=True)
            super().emit(record)
            if self.stream is not None and self.stream.tell() > limits.LOG_BYTES:
                self._rotate()

    def handleError(self, record: logging.LogRecord) -> None:
        """Ignore a failed write, such as on a full disk. The events are on standard error too."""

    def _rotate(self) -> None:
        with open(f"{self.baseFilename}.lock", "wb") as lock:
            Machine().lock_file(lock.fileno())  # the log is a real file even in a simulation
            if os.path.getsize(self.baseFilename) > limits.LOG_BYTES:
                os.replace(self.baseFilename, f"{self.baseFilename}.1")
