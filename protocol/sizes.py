"""Parses sizes such as 100MB."""

from __future__ import annotations

import re
from fractions import Fraction
from typing import Final

_SIZE_PATTERN: Final = re.compile(r"([0-9]{1,20}(?:\.[0-9]{1,20})?) ?([kmgt])(i?)b", re.ASCII | re.IGNORECASE)


def parse_size_bytes(text: str) -> int | None:
    """Return a size in bytes, or None if the text is no size. 1kB is 1,000 bytes, and 1KiB is 1,024."""
    if re.fullmatch("[0-9]{1,20}", text):
        return int(text)
    if match := _SIZE_PATTERN.fullmatch(text):
        number, prefix, binary = match.groups()
        return int(Fraction(number) * (1024 if binary else 1000) ** (1 + "kmgt".index(prefix.lower())))
    return None
