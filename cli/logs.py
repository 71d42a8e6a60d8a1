"""Reads and prints a node's event log for `raylite logs`."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from raylite.cli.printing.escaping import escape_control_characters, escape_json_for_terminal
from raylite.cli.printing.progress import console, is_pipe_reader_gone
from raylite.protocol.errors import ParameterError

_POLL_SECONDS: Final = 0.25
LogRecord = dict[str, object]


class LogReader:
    """Reads a log file from the start of its rotated predecessor, and continues across rotations."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            self._file: BinaryIO = path.with_name(f"{path.name}.1").open("rb")
        except FileNotFoundError:
            self._file = path.open("rb")

    def read_new_lines(self) -> Iterator[bytes]:
        """Yield the complete lines that earlier calls have not."""
        while True:
            is_rotated = self._is_rotated()  # checked first, so that the old file is then read to its end
            for line in self._file:
                if not line.endswith(b"\n"):
                    self._file.seek(-len(line), os.SEEK_CUR)
                    break
                yield line
            if not is_rotated:
                return
            self._file.close()
            self._file = self._path.open("rb")

    def close(self) -> None:
        self._file.close()

    def _is_rotated(self) -> bool:
        try:
            return not os.path.samestat(self._path.stat(), os.fstat(self._file.fileno()))
        except FileNotFoundError:  # the next event creates the new file
            return False


def print_log(
    path: Path, pattern: str, count: int, *, only_warnings: bool, follow: bool, as_json: bool
) -> None:
    """Print the last `count` matching events. With `follow`, print new ones until Ctrl-C or a closed pipe."""

    def select(lines: Iterable[bytes]) -> Iterator[LogRecord]:
        for record in map(_parse_line, lines):
            database = str(record.get("database", ""))
            if pattern and not (database and fnmatchcase(database, pattern)):
                continue
            if not only_warnings or record.get("level") != "info":
                yield record

    def show(records: Iterable[LogRecord]) -> None:
        for record in records:
            print((_format_as_json if as_json else _format_as_text)(record), file=console.file, flush=True)

    try:
        reader = LogReader(path)
    except OSError as error:
        raise ParameterError(
            f"cannot read the log {path}: {error.strerror}",
            "Run the command on a node where raylite has run, and give its data directory with --data.",
        ) from None
    with closing(reader), suppress(KeyboardInterrupt):
        show(deque(select(reader.read_new_lines()), count))
        while follow and not is_pipe_reader_gone(console.file):
            time.sleep(_POLL_SECONDS)
            show(select(reader.read_new_lines()))


def _parse_line(line: bytes) -> LogRecord:
    text = line.decode(errors="replace").rstrip()
    try:
        return msgspec.json.decode(text, type=LogRecord)
    except msgspec.DecodeError:  # a crash or a full disk cut the line short
        return {"event": "unreadable", "text": text}


def _format_as_json(record: LogRecord) -> str:
    return escape_json_for_terminal(msgspec.json.encode(record).decode())


def _format_as_text(record: LogRecord) -> str:
    """Return an event on one line, followed by its traceback if it has one."""
    fields = {key: str(value) for key, value in record.items() if value != ""}
    for key in ("region", "bookmark"):
        fields.pop(key, None)
    actor = fields.pop("actor", "-")
    for key in ("role", "database"):  # only the name of a host or gateway lacks them
        if fields.get(key) in actor.split(":")[:2]:
            del fields[key]
    traceback = fields.pop("error", "").splitlines()
    head = f"{fields.pop('time', '-')} {fields.pop('level', '-'):7} {actor} {fields.pop('event', 'audit')}:"
    words = [head, fields.pop("text", ""), *(f"{key}={value}" for key, value in fields.items())]
    return "\n    ".join(map(escape_control_characters, [" ".join(filter(None, words)), *traceback]))
