"""The Python API reference, from the docstrings of every public name."""

from __future__ import annotations

import importlib
import inspect
import re
from collections.abc import Callable, Iterator
from typing import Any

import griffe

import raylite
from raylite.client.api import Running
from raylite.protocol.status import ActorStatus, Work
from tools.reference.docstrings import Docstring, Undocumented, bullets
from tools.reference.markdown import code, one_line, page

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
"""The names that come first in their module's section."""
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
                is_twin = name.startswith("Async") and name.removeprefix("Async") in module.__all__
                if not issubclass(value, raylite.Error) and not is_twin:
                    twin = getattr(module, f"Async{name}", None)
                    blocks += _class(f"### {module_name}.{name}", name, value, twin)
            elif not inspect.ismodule(value):
                docstring = source[f"{module_name}.{name}"].docstring
                constants.append((name, Docstring(name, docstring and docstring.value).text))
        if constants:
            blocks += [f"### Constants of {module_name}", bullets(constants)]
    blocks.append("## Other returned types")
    for kind in RETURNED:
        blocks += _class(f"### {kind.__name__}", kind.__name__, kind)
    return page("Python API", "the docstrings", *blocks)


def _rank(name: str) -> tuple[int, bool, str]:
    first = FIRST.index(name) if name in FIRST else len(FIRST)
    return first, name[0].isupper(), name


def _is_ours(value: object) -> bool:
    return value.__module__.startswith("raylite")


def _class(heading: str, name: str, kind: type, async_twin: type | None = None) -> Iterator[str]:
    docstring = Docstring(name, kind.__doc__)
    fields = getattr(kind, "__struct_fields__", ()) or getattr(kind, "_fields", ())
    if kind is raylite.Config:  # its fields have their own page
        fields = ()
    if missing := [one for one in fields if one not in docstring.described and not one.startswith("_")]:
        raise Undocumented(f"{name} does not describe {', '.join(missing)}")
    yield heading
    yield docstring.markdown()
    members = _members(kind)
    if async_twin:
        yield from _async_summary(async_twin, docstring)
    yield from _entries(name, members)
    if async_twin:
        shared = {key for keys in members.values() for key in keys}
        own = {value: keys for value, keys in _members(async_twin).items() if keys[0] not in shared}
        yield from _entries(async_twin.__name__, own)


def _async_summary(kind: type, blocking: Docstring) -> Iterator[str]:
    """Describe only how an async class differs from its blocking twin."""
    docstring = Docstring(kind.__name__, kind.__doc__)
    awaited = [
        f"`{key}`"
        for value, keys in _members(kind).items()
        if inspect.iscoroutinefunction(value)
        for key in keys
    ]
    summary = f"**`{kind.__name__}`:** {one_line(docstring.text)}"
    yield f"{summary} Methods to await: {', '.join(awaited)}." if awaited else summary
    if attributes := [one for one in docstring.described.items() if one[0] not in blocking.described]:
        yield bullets(attributes)


def _members(kind: type) -> dict[Any, list[str]]:
    """Return each public method and property with its name and aliases."""
    members = {
        key: value for base in reversed(kind.__mro__) if _is_ours(base) for key, value in vars(base).items()
    }
    names: dict[Any, list[str]] = {}
    for key, member in members.items():
        value = getattr(member, "__func__", member)
        is_public = not key.startswith("_") and not (value.__doc__ or "").startswith(INTERNAL)
        if is_public and (isinstance(value, property) or (inspect.isfunction(value) and _is_ours(value))):
            names.setdefault(value, []).append(key)
    return names


def _entries(name: str, members: dict[Any, list[str]]) -> Iterator[str]:
    for value, (key, *aliases) in members.items():
        if value in _members(raylite.Database) and name != "Database":
            yield f"#### {name}.{key}"
            yield f"See [`Database.{key}`](#database{key})."
        elif isinstance(value, property):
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
