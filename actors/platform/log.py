"""What happens in a system: a line of JSON for each event, in a file of the node and, if it is wrong, in Ray's logs.

Lines come from loggers below `raylite`, so a program of one's own can have them as well. Writing them holds nothing up.
"""

from __future__ import annotations

import fcntl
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

from raylite.policies import limits
from raylite.policies.errors import Error
from raylite.policies.status import ActorStatus
from raylite.policies.system import database_of

NAME: Final = "raylite.jsonl"
DONE: Final = "done"
_NUMBERS: Final = re.compile(r"(?<![\w:.-])\d[\d.,]*")
_ALL: Final = logging.getLogger("raylite")
_AUDIT: Final = logging.getLogger("raylite.audit")
_EVENTS: Final = logging.getLogger("raylite.events")
_ALL.addHandler(logging.NullHandler())
_writing: Final[list[QueueListener]] = []
"""The thread that writes this process's lines, once there is one."""


class Act(msgspec.Struct, frozen=True):
    """An administrative act. who: name of the token's holder, "" for somebody in the Ray cluster, or unknown; database:
    as it was named, or for acts about tokens the token's name; outcome: done, or why not."""

    who: str
    what: str
    database: str
    outcome: str


class Event(msgspec.Struct, frozen=True, omit_defaults=True):
    """What became of an actor. event: state, problem, solved or end; text: which, or why."""

    event: str
    text: str
    role: str = ""
    region: str = ""
    database: str = ""
    epoch: int = 0
    bookmark: str = ""


def audit(act: Act) -> None:
    """Writes the act's line."""
    _AUDIT.info(msgspec.json.encode(act).decode())


def note(event: Event) -> None:
    """Writes the event's line; what is wrong is a warning."""
    level = logging.INFO if event.event in ("state", "solved") else logging.WARNING
    _EVENTS.log(level, msgspec.json.encode(event).decode())


def failure(actor: str, error: BaseException) -> None:
    """Log the fault that ends a guest. A fault that is not one of raylite's errors is logged with its traceback."""
    event = Event(
        "end", f"{type(error).__name__}: {error}", actor.partition(":")[0], database=database_of(actor)
    )
    _EVENTS.warning(msgspec.json.encode(event).decode(), exc_info=None if isinstance(error, Error) else error)


def changes(before: ActorStatus, now: ActorStatus) -> Iterator[Event]:
    """What has happened to an actor between these two looks."""
    if (before.state, before.epoch) != (now.state, now.epoch):
        yield _event("state", now.state, now)
    for problem in _without(now.problems, before.problems):
        yield _event("problem", problem, now)
    for problem in _without(before.problems, now.problems):
        yield _event("solved", problem, now)


def _without(problems: tuple[str, ...], others: tuple[str, ...]) -> list[str]:
    """Those that are no others; a number that has changed makes no other one."""
    known = {_plain(one) for one in others}
    return [one for one in problems if _plain(one) not in known]


def _plain(problem: str) -> str:
    """Without its numbers, but for those of names."""
    return _NUMBERS.sub("", problem)


def _event(event: str, text: str, status: ActorStatus) -> Event:
    database = database_of(status.actor) if status.role in ("primary", "replica") else ""
    return Event(event, text, status.role, status.region, database, status.epoch, status.bookmark)


# Where the lines go


def keep(folder: Path, actor: str) -> None:
    """From here on this process writes its lines into the file in that folder, which all of the node share, and what
    is wrong and what was done by whom on standard error, too: Ray keeps that with the actor's log."""
    if _writing:
        return
    _ALL.setLevel(logging.INFO)
    shown = logging.StreamHandler()
    shown.addFilter(lambda line: line.levelno >= logging.WARNING or line.name == _AUDIT.name)
    waiting: SimpleQueue[object] = SimpleQueue()
    queued = QueueHandler(waiting)
    queued.setFormatter(_Json(actor))
    _ALL.addHandler(queued)
    _writing.append(QueueListener(waiting, _NodeFile(folder / NAME, delay=True), shown))
    _writing[0].start()


def close(seconds: float) -> None:
    """This process ends: waits until its last lines are written, but no longer than that."""
    for one in _writing:
        ending = threading.Thread(target=one.stop, daemon=True)
        ending.start()
        ending.join(seconds)


class _Json(logging.Formatter):
    """A line: when, how bad, of whom, and then what was said, which mostly is JSON itself."""

    def __init__(self, actor: str) -> None:
        super().__init__()
        self._actor = actor

    def format(self, record: logging.LogRecord) -> str:
        said = record.getMessage()
        head = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "actor": self._actor,
        }
        try:
            more = msgspec.json.decode(said, type=dict[str, object])
        except msgspec.DecodeError:
            more = {"event": "log", "text": said}
        if record.exc_info:
            more["error"] = self.formatException(record.exc_info)
        return msgspec.json.encode(head | more).decode()


class _NodeFile(WatchedFileHandler):
    """Appends to a file that other processes append to as well. Whoever finds it full puts it aside."""

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):  # a full disk is told on standard error
            Path(self.baseFilename).parent.mkdir(parents=True, exist_ok=True)
            super().emit(record)
            if self.stream is not None and self.stream.tell() > limits.LOG_BYTES:
                self._put_aside()

    def handleError(self, record: logging.LogRecord) -> None:
        """What finds no room here is on standard error."""

    def _put_aside(self) -> None:
        with open(f"{self.baseFilename}.lock", "wb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.getsize(self.baseFilename) > limits.LOG_BYTES:
                os.replace(self.baseFilename, f"{self.baseFilename}.1")
