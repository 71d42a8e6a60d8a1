"""Interpret Excel's number formats, which alone show that a number is a date, a duration or a code such as 01234."""

from __future__ import annotations

import enum
import functools
import operator
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

LOCALE_FORMAT_BY_ID: Final = {
    **dict.fromkeys((*range(27, 32), 36, 50, 51, 54, 57, 58, *range(71, 75), 81), "yyyy-mm-dd"),
    **dict.fromkeys((32, 33, 75, 76, 78, 80), "h:mm:ss"),
    # These are dates in some East Asian locales, and times in others.
    **dict.fromkeys((34, 35, 52, 53, 55, 56), "[<1]h:mm:ss;yyyy-mm-dd"),
    **dict.fromkeys((*range(23, 27), *range(59, 67), 69, 70), "General"),
    **dict.fromkeys((67, 68), "0%"),
    77: "yyyy-mm-dd h:mm",
    79: "[h]:mm:ss",
}
"""Equivalents of the built-in formats of East Asian and Thai locales, which a workbook uses without defining them."""

_MAX_FORMAT_CHARACTERS: Final = 1024
"""The length from which a format is cut. Excel allows 255 characters."""
_TOKEN_PATTERN: Final = re.compile(r'"[^"]*"?|\[[^\]]*\]|[\\_*].|general|.', re.IGNORECASE | re.DOTALL)
_CONDITION_PATTERN: Final = re.compile(r"\[(<>|[<>]=?|=) *(-?\d+(?:\.\d+)?) *\]")
_COMPARISONS: Final = {
    "<": operator.lt, "<=": operator.le, "=": operator.eq, "<>": operator.ne, ">=": operator.ge, ">": operator.gt,
}  # fmt: skip
_THAI_TO_LATIN_SYMBOLS: Final = str.maketrans("วดปชนท", "dmyhms")
_ELAPSED_TIME_PATTERN: Final = re.compile(r"\[(?:h+|m+|s+)\]")
_DATE_SYMBOL_PATTERN: Final = re.compile(r"[dmyhs]|bb|aaa|^g*e+$")
"""Matches a part of a date. `bb` is the Buddhist year, `aaa` the Japanese weekday, and `e` the year of an era."""
_DATE_WITH_ZEROS_PATTERN: Final = re.compile(r"yy|h:|s[.,]0")
_FRACTION_OR_EXPONENT_PATTERN: Final = re.compile(r"[0#?]/[\d#?]|[0#?.]e[-+]")
_PADDING_BY_PLACEHOLDER: Final = {"0": "0", "general": "0", "#": "", "?": " "}


class NumberFormatKind(enum.Enum):
    """The kind of value that a number format displays.

    `CODE` pads a whole number with zeros, as `00000-000` does.
    """

    NUMBER = enum.auto()
    PERCENT = enum.auto()
    CODE = enum.auto()
    DURATION = enum.auto()
    DATE = enum.auto()
    TIME = enum.auto()


class FormatSection(NamedTuple):
    """One of the parts of a number format that semicolons separate.

    Attributes:
        tokens: The digit placeholders and literals, up to the decimal point.
        condition: The comparison that selects the section, such as `("<=", 99999)`.
    """

    kind: NumberFormatKind
    tokens: Sequence[str] = ()
    condition: tuple[str, float] | None = None

    def display(self, number: int) -> str:
        """Return a whole number that is not negative as Excel displays it, without the spaces around it."""
        digits = list(str(number or ""))
        shown = []
        remaining = sum(token.lower() in _PADDING_BY_PLACEHOLDER for token in self.tokens)
        for token in reversed(self.tokens):
            padding = _PADDING_BY_PLACEHOLDER.get(token.lower())
            if padding is None:
                shown.append(_literal_text(token))
                continue
            remaining -= 1
            if not digits:
                shown.append(padding)
            else:  # the first placeholder takes all digits that are left
                shown.append(digits.pop() if remaining else "".join(digits))
        return "".join(reversed(shown)).strip()

    def shows_leading_zeros(self, number: float) -> bool:
        """Return whether Excel displays zeros before the first digit of this number."""
        digits = sum(map(str.isdecimal, self.display(int(abs(number)))))
        return digits > len(str(int(abs(number))))


def section_for_number(number_format: str, number: float) -> FormatSection:
    """Return the section of a format that says what kind of value a number is."""
    for section in _parse_sections(number_format):
        if section.condition is None or _COMPARISONS[section.condition[0]](number, section.condition[1]):
            return section
    return FormatSection(NumberFormatKind.NUMBER)


@functools.lru_cache(maxsize=1024)
def _parse_sections(number_format: str) -> list[FormatSection]:
    """Return a format's sections up to the first without a condition. Later ones only restyle its values."""
    groups: list[list[str]] = [[]]
    for token in _TOKEN_PATTERN.findall(number_format[:_MAX_FORMAT_CHARACTERS]):
        if token == ";":
            groups.append([])
        else:
            groups[-1].append(token)
    sections = []
    for tokens in groups:
        found = next(filter(None, map(_CONDITION_PATTERN.fullmatch, tokens)), None)
        whole = tokens[: tokens.index(".")] if "." in tokens else tokens
        sections.append(
            FormatSection(_classify(tokens), whole, (found[1], float(found[2])) if found else None)
        )
        if not found:
            break
    if any(one.kind is NumberFormatKind.CODE for one in sections):
        # A column of codes is text in every row, even where the code is long enough to need no zeros.
        return [
            one._replace(kind=NumberFormatKind.CODE)
            if one.kind is NumberFormatKind.NUMBER and _is_whole_number_format(tokens)
            else one
            for one, tokens in zip(sections, groups, strict=False)
        ]
    return sections


def _classify(tokens: Sequence[str]) -> NumberFormatKind:
    symbols = _symbols(tokens)
    if any(_ELAPSED_TIME_PATTERN.fullmatch(one.lower().translate(_THAI_TO_LATIN_SYMBOLS)) for one in tokens):
        return NumberFormatKind.DURATION
    # Some programs do not quote a unit, as in `0.00 USD`.
    is_number = not set("0#?").isdisjoint(symbols) and not _DATE_WITH_ZEROS_PATTERN.search(symbols)
    if _DATE_SYMBOL_PATTERN.search(symbols) and not is_number:
        return NumberFormatKind.TIME if "h" in symbols or "s" in symbols else NumberFormatKind.DATE
    if "%" in symbols:
        return NumberFormatKind.PERCENT
    if _FRACTION_OR_EXPONENT_PATTERN.search(symbols) or not _has_leading_zeros(tokens):
        return NumberFormatKind.NUMBER
    return NumberFormatKind.CODE if _is_whole_number_format(tokens) else NumberFormatKind.NUMBER


def _symbols(tokens: Sequence[str]) -> str:
    """Return the characters of a section that are not quoted, escaped or in brackets."""
    return "".join(one for one in tokens if len(one) == 1).lower().translate(_THAI_TO_LATIN_SYMBOLS)


def _has_leading_zeros(tokens: Sequence[str]) -> bool:
    """Return whether a placeholder or a literal can put a zero before the last whole digit."""
    whole = tokens[: tokens.index(".")] if "." in tokens else tokens
    last = max((at for at, one in enumerate(whole) if one.lower() in _PADDING_BY_PLACEHOLDER), default=0)
    return any("0" in _literal_text(one) for one in whole[:last])


def _is_whole_number_format(tokens: Sequence[str]) -> bool:
    has_digits = any(one.lower() in _PADDING_BY_PLACEHOLDER for one in tokens)
    return has_digits and set(".,").isdisjoint(_symbols(tokens))


def _literal_text(token: str) -> str:
    """Return what a token displays. Colours, conditions, locales and fill characters display nothing."""
    if len(token) == 1:
        return token
    if token.startswith("[$"):  # a currency and its locale
        return token[2:-1].partition("-")[0]
    return {'"': token.strip('"'), "\\": token[1:], "_": " "}.get(token[0], "")
