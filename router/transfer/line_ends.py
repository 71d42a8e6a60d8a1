"""Repairs `--` comments that end in a lone carriage return.

SQLite ends such a comment only at a line feed. In a file with CR line ends, the first comment would silently hide
every statement after it.
"""

from __future__ import annotations

import re
from typing import Final

_QUOTE_OR_COMMENT: Final = re.compile(
    rb"""'[^']*'? | "[^"]*"? | `[^`]*`? | \[[^\]]*\]? | /\*.*?(?:\*/|\Z) | --[^\r\n]*+(?P<cr>\r++(?=[^\n]))?""",
    re.DOTALL | re.VERBOSE,
)


def end_comments(sql: bytes) -> bytes:
    """Add a line feed to each comment that ends in a lone CR. Quoted text is unchanged."""
    return _QUOTE_OR_COMMENT.sub(lambda token: token[0] + b"\n" if token["cr"] else token[0], sql)
