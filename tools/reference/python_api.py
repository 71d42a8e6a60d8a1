"""The Python API reference, from the docstrings of every public name."""

from __future__ import annotations

import importlib
import inspect
import re
from collections.abc import Callable, Iterator
from typing import Any

import griffe

import raylite
from raylite.policies.status import ActorStatus, Work
from raylite.router.client.api import Running
from tools.reference.docstrings import Docstring, Undocumented, bullets
from tools.reference.markdown import code, page

MODULES = (
    "raylite",
    "raylite.dbapi",
    "raylite.http",
    "raylite.migrations",
    "raylite.serve",
    "raylite.sqlalchemy",
)
FIRST = (
    "connect",
    "connect_async",
    "init",
    "local",
    "shutdown",
    "Database",
    "Statement",
    "Result",
    "Session",
)
"""The names that come first in their module's section. Async classes come last."""
INTERNAL = "Internal:"
"""The prefix of a docstring whose method keeps working, but is left out of the reference."""
LINE_LENGTH = 100
RETURNED = (Running, ActorStatus, Work)
"""The classes that public calls return, although no public module exports them."""
INTRODUCTION = """\
[Errors](errors.md) have their own page. The examples assume `import raylite` and a `Database` named `db`. Its table
`orders(id, customer, qty)` has the rows `(1, 'ada', 3)` and `(2, 'grace', 5)`."""


def render() -> str:
    """Return docs/reference/python.md."""
    blocks, source = [INTRODUCTION], griffe.load("raylite").modules_collection
    for module_name in MODULES:
        module = importlib.import_module(module_name)
        blocks += [f"## {module_name}", Docstring(module_name, module.__doc__).markdown()]
        constants = []
        for name in sorted(module.__all__, key=_rank):
            value = getattr(module, name)
            if inspect.isfunction(value):
                blocks += _function(f"### {module_name}.{name}", name, value)
            elif inspect.isclass(value) and _is_ours(value):
                if not issubclass(value, raylite.Error):
                    blocks += _class(f"### {module_name}.{name}", name, value)
            elif not inspect.ismodule(value):
                docstring = source[f"{module_name}.{name}"].docstring
                constants.append((name, Docstring(name, docstring and docstring.value).text))
        if constants:
            blocks += [f"### Constants of {module_name}", bullets(constants)]
    blocks.append("## Other returned types")
    for kind in RETURNED:
        blocks += _class(f"### {kind.__name__}", kind.__name__, kind)
    return page("Python API", "the docstrings", *blocks)


def _rank(name: str) -> tuple[int, bool, bool, str]:
    first = FIRST.index(name) if name in FIRST else len(FIRST)
    return first, name.startswith("Async"), name[0].isupper(), name


def _is_ours(value: object) -> bool:
    return value.__module__.startswith("raylite")


def _class(heading: str, name: str, kind: type) -> Iterator[str]:
    docstring = Docstring(name, kind.__doc__)
    fields = getattr(kind, "__struct_fields__", ()) or getattr(kind, "_fields", ())
    if kind is raylite.Config:  # its fields have their own page
        fields = ()
    if missing := [one for one in fields if one not in docstring.described and not one.startswith("_")]:
        raise Undocumented(f"{name} does not describe {', '.join(missing)}")
    yield heading
    yield docstring.markdown()
    members = {
        key: value for base in reversed(kind.__mro__) if _is_ours(base) for key, value in vars(base).items()
    }
    names: dict[Any, list[str]] = {}  # aliases share one entry
    for key, member in members.items():
        value = getattr(member, "__func__", member)
        is_public = not key.startswith("_") and not (value.__doc__ or "").startswith(INTERNAL)
        if is_public and (isinstance(value, property) or (inspect.isfunction(value) and _is_ours(value))):
            names.setdefault(value, []).append(key)
    for value, (key, *aliases) in names.items():
        if isinstance(value, property):
            yield f"#### {name}.{key}"
            yield Docstring(f"{name}.{key}", value.__doc__).markdown()
        else:
            yield from _function(f"#### {name}.{key}", key, value)
        if aliases:
            yield f"The same applies to {', '.join(f'`{alias}`' for alias in aliases)}."


def _function(heading: str, name: str, function: Callable[..., Any]) -> Iterator[str]:
    docstring = Docstring(function.__qualname__, function.__doc__)
    signature = inspect.signature(function)
    parameters = [one for one in signature.parameters.values() if one.name not in ("self", "cls")]
    missing = [one.name for one in parameters if one.name.strip("_") and one.name not in docstring.described]
    if missing and not re.search(r"\b[Ss]ee `", docstring.text):
        raise Undocumented(f"{function.__qualname__} does not describe {', '.join(missing)}")
    keyword = "async def" if inspect.iscoroutinefunction(function) else "def"
    yield heading
    yield code(_signature(f"{keyword} {name}", parameters, signature.return_annotation), "python")
    yield docstring.markdown()


def _signature(head: str, parameters: list[inspect.Parameter], returns: str) -> str:
    parts: list[str] = []
    for one in parameters:
        if one.kind is one.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        stars = {one.VAR_POSITIONAL: "*", one.VAR_KEYWORD: "**"}.get(one.kind, "")
        default = "" if one.default is one.empty else f" = {one.default!r}"
        parts.append(f"{stars}{one.name}: {one.annotation}{default}")
    line = f"{head}({', '.join(parts)}) -> {returns}"
    if len(line) <= LINE_LENGTH:
        return line
    return "\n".join([f"{head}(", *(f"    {part}," for part in parts), f") -> {returns}"])
