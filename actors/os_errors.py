"""The wording of operating system errors inside raylite's error messages."""

from __future__ import annotations

import os


def describe_cause(error: BaseException, known_path: str = "") -> str:
    """Describe an exception without Python's `[Errno N]` prefix.

    The file name is omitted if it equals `known_path`, which the surrounding message already shows.
    """
    if not isinstance(error, OSError) or not error.strerror:
        return str(error) or type(error).__name__
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)  # asyncio replaces this text with the address as a tuple
    if error.filename is None or str(error.filename) == known_path:
        return error.strerror
    return f"{error.strerror} ({error.filename})"
