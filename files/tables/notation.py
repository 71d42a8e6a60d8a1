"""Patterns for numbers and BLOBs in text files. They mean the same to Arrow and to Python's `re` with `re.ASCII`."""

from __future__ import annotations

import math
import re
from decimal import Decimal
from typing import Final

NULL_MARKER_PATTERN: Final = r"^(?:|NA|N/A|n/a|#N/A|NaN|nan|NULL|null|None|\\N)$"
"""Matches the text that stands for a missing number, such as NA or NULL."""
THOUSANDS_SEPARATORS: Final = " \u00a0\u202f\u2009'’"
"""The thousands separators that are valid with both a decimal point and a decimal comma."""
TO_PYTHON_NUMBER_BY_DECIMAL_SEPARATOR: Final = {
    ".": str.maketrans("", "", f",{THOUSANDS_SEPARATORS}"),
    ",": str.maketrans(",", ".", f".{THOUSANDS_SEPARATORS}"),
}
"""The tables for `str.translate` that rewrite a number in Python's syntax."""
HEX_BLOB_PATTERN: Final = r"^(?:\\x(?:[0-9a-fA-F]{2})*|[xX]'(?:[0-9a-fA-F]{2})*')$"
"""Matches a hexadecimal BLOB, written as in PostgreSQL and raylite's exports, or as an SQL literal."""
MAX_EXACT_REAL_DIGITS: Final = 15
"""A REAL keeps every number with at most this many significant digits."""
SET_DECIMAL_SEPARATOR_ADVICE: Final = "Set the decimal separator with `decimal=` or `--decimal`."
_HEX_BLOB_DIGITS_PATTERN: Final = re.compile(r"\\x([0-9a-fA-F]*)|[xX]'([0-9a-fA-F]*)'")


def build_number_pattern(decimal: str, *, fraction: bool = True, grouped: bool = True) -> str:
    """Return a regular expression for a number whose decimal separator is `decimal`, either "." or ",".

    `fraction` allows a fractional part and an exponent. `grouped` allows thousands separators.
    """
    group = "," if decimal == "." else "."
    whole = rf"(?:\d+|[1-9]\d{{0,2}}(?:[{group}{THOUSANDS_SEPARATORS}]\d{{3}})+)" if grouped else r"\d+"
    if not fraction:
        return rf"^[-+]?{whole}$"
    return rf"^[-+]?(?:(?:{whole}(?:[{decimal}]\d+)?|[{decimal}]\d+)(?:[eE][-+]?\d{{1,3}})?|[Ii]nf|Infinity)$"


def parse_hex_blob(text: str) -> bytes | None:
    """Return the bytes of a text that matches `HEX_BLOB_PATTERN`, and otherwise None."""
    if found := _HEX_BLOB_DIGITS_PATTERN.fullmatch(text):
        digits = found[1] or found[2] or ""
        return None if len(digits) % 2 else bytes.fromhex(digits)
    return None


def loses_digits_as_real(number: str) -> bool:
    """Return whether storing a number, given as text in Python's syntax, as a REAL would lose digits.

    A number with more than 15 digits is kept only if it is how some REAL prints, as 0.30000000000000004 is.
    Overflow and underflow count as a loss, except for 9e999, which is how SQLite writes infinity.
    """
    mantissa, _, exponent = number.lower().partition("e")
    digits = mantissa.replace(".", "").strip("+-0")
    if not digits or (len(mantissa) <= MAX_EXACT_REAL_DIGITS and not exponent):
        return False
    real = float(number)
    if abs(real) in (0, math.inf):
        return (digits, exponent.lstrip("+")) != ("9", "999")
    if not exponent and not mantissa.partition(".")[2].strip("0"):  # a whole number may be an id
        return Decimal(number) != Decimal(real)
    return repr(real) != number and Decimal(number) not in (
        Decimal(repr(real)),
        Decimal(f"{real:.{len(digits) - 1}e}"),
    )
