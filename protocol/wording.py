"""Phrases that messages at every layer share."""

from __future__ import annotations

from raylite.protocol import limits


def count_with_noun(number: int, noun: str, plural: str = "") -> str:
    """Return a number with its noun, such as "1 row" or "2,000 rows". The default plural adds an "s"."""
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


def shorten(text: str, max_characters: int = limits.ERROR_MESSAGE_CHARACTERS) -> str:
    """Leave out the middle of a long message. SQLite quotes whole tokens and values, which can have megabytes."""
    half = (max_characters - len(" ... ")) // 2
    return text if len(text) <= max_characters else f"{text[:half]} ... {text[-half:]}"
