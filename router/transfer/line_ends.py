"""Finds `--` comments that end in a lone carriage return.

SQLite ends such a comment only at a line feed. In a file with CR line ends, the first comment would silently hide
every statement after it.
"""

from __future__ import annotations

import mmap
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raylite.actors.storage.spool import translated
from raylite.policies.errors import ParameterError

_BLOCK_BYTES: Final = 1 << 20
_LONE_CR: Final = re.compile(rb"\r[^\r\n]")
_QUOTE_OR_COMMENT: Final = re.compile(
    rb"""'[^']*'? | "[^"]*"? | `[^`]*`? | \[[^\]]*\]? | /\*.*?(?:\*/|\Z) | --[^\r\n]*+(?P<cr>\r++(?=[^\n]))?""",
    re.DOTALL | re.VERBOSE,
)


def end_comments(sql: bytes) -> bytes:
    """Add a line feed to each comment that ends in a lone CR. Quoted text is unchanged."""
    return _QUOTE_OR_COMMENT.sub(lambda token: token[0] + b"\n" if token["cr"] else token[0], sql)


def check_comments(path: Path, check: Callable[[], None]) -> None:
    """Raise `ParameterError` if a comment in the file ends in a lone CR. Blocks; `check` may raise to stop it."""
    with translated(path), path.open("rb") as file:
        # Most files have no lone CR, and this search is much faster than reading tokens.
        last = b""
        while block := file.read(_BLOCK_BYTES):
            check()
            if _LONE_CR.search(last + block):
                break
            last = block[-1:]
        else:
            return
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as sql:
            offset = 0
            while token := _QUOTE_OR_COMMENT.search(sql, offset):
                check()
                if token["cr"]:
                    raise ParameterError(
                        f"the comment at byte {token.start()} of the file ends in a carriage return (CR), so SQLite "
                        "would skip the text after it. Save the file with LF or CRLF line ends"
                    )
                offset = token.end()
