"""The error reference, from the docstrings of `raylite.errors`."""

from __future__ import annotations

from collections.abc import Iterator

from raylite import errors
from tools.reference.docstrings import Docstring
from tools.reference.markdown import code, page

INTRODUCTION = """\
Import these classes from `raylite` or `raylite.errors`. They can be pickled, so they keep their class when a Ray task
raises them. [Errors and retries](../guides/queries.md#errors-and-retries) explains how to handle them."""


def render() -> str:
    """Return docs/reference/errors.md."""
    tree = list(_tree(errors.Error, 0))
    outline = "\n".join(
        f"{'    ' * depth}{kind.__name__}{'  (a write may have applied)' * kind.may_have_applied}"
        for kind, depth in tree
    )
    sections = [
        f"## {kind.__name__}\n\n{Docstring(kind.__name__, kind.__doc__).markdown()}" for kind, _ in tree
    ]
    return page("Errors", "the docstrings in protocol/errors", INTRODUCTION, code(outline, "text"), *sections)


def _tree(root: type[errors.Error], depth: int) -> Iterator[tuple[type[errors.Error], int]]:
    yield root, depth
    for child in root.__subclasses__():
        if child.__name__ in errors.__all__:
            yield from _tree(child, depth + 1)
