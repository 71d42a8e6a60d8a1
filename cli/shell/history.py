"""The shell's history, in a file that only its owner can read. Each line of the file is one input, encoded as JSON."""

from __future__ import annotations

import json
import os
import stat
import sys
import tempfile
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from prompt_toolkit.history import History

MAX_HISTORY_ENTRIES: Final = 1000
MAX_ENTRY_CHARACTERS: Final = 20_000
"""The length of the longest entry that is saved in the history."""
_OWNER_ONLY_FILE_PERMISSIONS: Final = 0o600


def history_path() -> Path | None:
    """Return the path of the history file, or None if `RAYLITE_HISTORY` is empty."""
    if (given := os.environ.get("RAYLITE_HISTORY")) is not None:
        return Path(os.path.expanduser(given)) if given else None
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(state, "raylite", "shell_history")


class OwnerOnlyHistoryFile(History):
    """The shell's input history, in a file that only its owner can read. Several shells can append to it.

    Input that starts with a space is not saved. If the file cannot be read or written, the callback `warn`
    is called once, and the history is kept only in memory.
    """

    def __init__(self, path: Path | None, warn: Callable[[str], None]) -> None:
        super().__init__()
        self._path = path
        self._print_warning = warn
        self._loaded_entries: list[str] = []
        if path is not None:
            try:
                self._loaded_entries = _load_history(path)
            except OSError as error:
                self._warn_and_stop_saving_history(error)

    def load_history_strings(self) -> Iterable[str]:
        """Return the input history of earlier shell sessions, newest first."""
        return reversed(self._loaded_entries)

    def store_string(self, string: str) -> None:
        """Append the user's input to the history file."""
        if self._path is None or string.startswith(" ") or len(string) > MAX_ENTRY_CHARACTERS:
            return
        try:
            with open(self._path, "ab", opener=_open_owner_only) as file:
                file.write(f"{json.dumps(string)}\n".encode())
        except OSError as error:
            self._warn_and_stop_saving_history(error)

    def _warn_and_stop_saving_history(self, error: OSError) -> None:
        self._print_warning(
            f"Warning: the history is not saved, because {self._path} cannot be used: {error.strerror}."
        )
        self._path = None


def _open_owner_only(path: str | Path, flags: int) -> int:
    descriptor = os.open(path, flags, _OWNER_ONLY_FILE_PERMISSIONS)
    try:
        # The path may be /dev/null.
        if sys.platform != "win32" and stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.fchmod(descriptor, _OWNER_ONLY_FILE_PERMISSIONS)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _load_history(path: Path) -> list[str]:
    """Return the last `MAX_HISTORY_ENTRIES` entries of the history file, oldest first.

    Once the file has twice as many entries, the older ones are removed from it.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(path, "a+b", opener=_open_owner_only) as file:
        file.seek(0)
        lines = deque(file, 2 * MAX_HISTORY_ENTRIES)
    newest = list(lines)[-MAX_HISTORY_ENTRIES:]
    if len(lines) == lines.maxlen:
        target = path.resolve()
        with tempfile.NamedTemporaryFile(dir=target.parent, prefix=target.name, delete=False) as trimmed:
            trimmed.writelines(newest)
        os.replace(trimmed.name, target)
    found = []
    for line in newest:
        with suppress(ValueError):
            if isinstance(entry := json.loads(line), str):
                found.append(entry)
    return found
