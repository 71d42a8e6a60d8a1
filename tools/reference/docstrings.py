"""Parses Google-style docstrings and renders them as Markdown."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator

import griffe

from tools.reference.markdown import one_line


class Undocumented(Exception):
    """A public name, argument or option has no description."""


class Docstring:
    """The docstring of a public object."""

    def __init__(self, name: str, text: str | None) -> None:
        if not text:
            raise Undocumented(f"{name} has no docstring")
        self._sections = griffe.Docstring(inspect.cleandoc(text)).parse(
            "google", warnings=False, returns_multiple_items=False, returns_named_value=False
        )

    @property
    def text(self) -> str:
        """The paragraphs outside all sections."""
        return "\n\n".join(
            one.value for one in self._sections if isinstance(one, griffe.DocstringSectionText)
        )

    @property
    def described(self) -> dict[str, str]:
        """The description of each argument and attribute, by name."""
        return {
            item.name.lstrip("*"): item.description
            for section in self._sections
            if isinstance(section, griffe.DocstringSectionParameters | griffe.DocstringSectionAttributes)
            for item in section.value
        }

    def markdown(self) -> str:
        """Return the whole docstring as Markdown."""
        return "\n\n".join(block for section in self._sections for block in _blocks(section))


def _blocks(section: griffe.DocstringSection) -> Iterator[str]:
    match section:
        case griffe.DocstringSectionText():
            yield section.value
        case griffe.DocstringSectionParameters():
            yield "**Arguments**"
            yield bullets((one.name, one.description) for one in section.value)
        case griffe.DocstringSectionAttributes():
            yield "**Attributes**"
            yield bullets((one.name, one.description) for one in section.value)
        case griffe.DocstringSectionRaises() | griffe.DocstringSectionWarns():
            yield f"**{section.kind.value.capitalize()}**"
            yield bullets((str(one.annotation), one.description) for one in section.value)
        case griffe.DocstringSectionReturns() | griffe.DocstringSectionYields():
            yield f"**{section.kind.value.capitalize()}:** {one_line(section.value[0].description)}"
        case griffe.DocstringSectionAdmonition():
            yield f"**{section.title}**"
            yield section.value.contents
        case _:
            raise Undocumented(f"docstring sections of the kind {section.kind.value!r} are not supported")


def bullets(items: Iterable[tuple[str, str]]) -> str:
    """Return a list of names with their descriptions."""
    return "\n".join(f"- `{name}`: {one_line(description)}" for name, description in items)
