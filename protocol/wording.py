"""Phrases that messages at every layer share."""

from __future__ import annotations


def count_with_noun(number: int, noun: str, plural: str = "") -> str:
    """Return a number with its noun, such as "1 row" or "2,000 rows". The default plural adds an "s"."""
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"
