"""The file of `raylite serve --token-file`, which keeps the token with all rights from one start to the next."""

from __future__ import annotations

import os
import tempfile
from contextlib import ExitStack
from pathlib import Path

from raylite.actors.storage.files import RealFileSystem
from raylite.protocol.errors import Error
from raylite.runtime.platform import machine


def read_token(path: Path) -> str:
    """Return the token in a file, or "" if the file is missing or empty."""
    try:
        if path.exists() and not path.is_file():  # saving a token would replace a device, such as /dev/null
            raise Error(f"Cannot read the token file {path}: it is not a regular file.")
        token = path.read_text("ascii", errors="replace").strip()
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise Error(f"Cannot read the token file {path}: {error.strerror}.") from error
    if not all("!" <= character <= "~" for character in token):
        raise Error(f"The token file {path} must contain one token, in ASCII and without spaces.")
    return token


def save_token(path: Path, token: str) -> None:
    """Write a token atomically and durably, to a file that only this user can read."""
    try:
        with ExitStack() as undo, tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as file:
            undo.callback(os.unlink, file.name)
            print(token, file=file, flush=True)
            machine.current_machine.fsync(file.fileno())
            os.replace(file.name, path)
            undo.pop_all()
        RealFileSystem().sync_directory(path.parent)
    except OSError as error:
        raise Error(f"Cannot write the token file {path}: {error.strerror}.") from error
