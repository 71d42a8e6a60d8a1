"""The Python API reference, from the docstrings of every public name."""

from __future__ import annotations

import functools
import importlib
import inspect
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import griffe

import raylite
from raylite import errors
from raylite.client.in_process import Running
from raylite.protocol.status import ActorStatus, Work
from tools.reference.docstrings import Docstring, Undocumented, bullets
from tools.reference.markdown import code, one_line, page, table
from tools.reference.scopes import scope_by_url

MODULES = (
    "raylite",
    "raylite.asgi",
    "raylite.dbapi",
    "raylite.django.middleware",
    "raylite.django.tenants",
    "raylite.http",
    "raylite.migrations",
    "raylite.serve",
    "raylite.sqlalchemy",
)
PAGES = {
    "python-functions": ("Functions", "connect connect_async init local shutdown"),
    "python-database": ("Database", "Database"),
    "python-queries": ("Statements, sessions and transactions", "Statement Session Transaction Past"),
    "python-results": (
        "Results and streams",
        "Result Record Meta Timings RowStream LiveQuery LiveResult Changes Change Snapshot",
    ),
    "python-records": ("Records", ""),
    "python-dbapi": ("DB-API", ""),
    "python-modules": ("Other modules", ""),
}
"""Each page's title, and the names in `raylite` with which it begins. `_page_of` places all other names."""
FIRST = {name: path for path, (_, names) in PAGES.items() for name in names.split()}
LINE_LENGTH = 100
RETURNED = (Running, ActorStatus, Work)
"""The classes that public calls return, although no public module exports them."""
SHARE_MEMBERS = (raylite.Database, raylite.Result)
"""Another class that has a member of one of these only refers to its description."""
COMMON_ARGUMENTS = {
    "timeout": "The time limit for the call, in seconds. The default is 30.",
    "token": "The API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.",
    "progress": "A function that is called periodically with a `Step`, from any thread. It must not block.",
}
"""Only the index has these descriptions. A call that describes such an argument in other words keeps its own."""
COMMON_TYPES = {"timeout": "float", "token": "str", "progress": "ProgressCallback"}
SHOWN_IN_GUIDES = {
    "d1.md#python": "Database.prepare Statement.bind Statement.all Statement.run",
    "functions.md": "Database.call",
    "import-export.md#load-a-table": "Database.load Database.export",
    "live-queries.md#change-feed": "Database.changes",
    "live-queries.md#live-queries": "Statement.watch",
    "live-queries.md#start-from-a-snapshot": "Database.snapshot",
    "python-tools.md#db-api": "raylite.dbapi.connect Cursor.execute",
    "queries.md#async-code": "raylite.connect_async",
    "queries.md#large-results": "Statement.stream",
    "queries.md#run-a-statement": "raylite.connect Database.execute Database.executemany Database.exec",
    "queries.md#transactions": "Database.transaction",
    "ray.md#actors-in-several-regions": "raylite.region_options Session.see Result.bookmark",
    "ray.md#ray-data": "raylite.query_all raylite.read_sql raylite.write_dataset",
    "ray.md#task-queue": "raylite.serve.TaskQueue",
    "read-replication.md#transactions-at-a-replica": "Session.transaction",
    "read-replication.md#write-in-one-region-read-in-another": "Database.with_session Database.wait_for_replicas",
    "tenants.md#create-a-tenant-from-a-template": "Database.fork",
    "tenants.md#deploy-a-migration": "raylite.migrations.apply_all",
    "tenants.md#erase-a-tenant": "raylite.delete_database",
    "time-travel.md#undo-a-mistake": "Database.commits Database.diff Database.undo",
    "../tutorial.md#undo-a-mistake": "Database.at Database.restore",
    "tokens.md": "raylite.create_token raylite.list_tokens raylite.revoke_token",
    "usage.md": "Database.set_limits raylite.usage",
    "vector-search.md": "Database.vector_search Database.create_vector_index",
}
"""The calls that a guide's example shows. Their entries link to it, in place of the docstring's example."""
GUIDE_OF = {heading: target for target, headings in SHOWN_IN_GUIDES.items() for heading in headings.split()}
INTRODUCTION = """\
[Errors](errors.md) have their own page. Each async class, such as `AsyncDatabase`, is described with its blocking twin.
"By URL" gives the [scope](../guides/tokens.md) that a call's token needs. An entry omits the
[common arguments](#common-arguments) that have their usual meaning. Any other parameter without a type has the type
of its default.

The examples assume `import raylite` and a `Database` named `db`. Its table `orders(id, customer, qty)` has the rows
`(1, 'ada', 3)` and `(2, 'grace', 5)`."""
_NAME_OUTSIDE_CODE_AND_LINKS = re.compile(
    r"```.*?```|\[[^\]`]*`[^\]]*\]\(.*?\)|`([\w.]+)`|`[^`]*`", re.DOTALL
)
_EXAMPLE = re.compile(r"\*\*Example\*\*\n\n```python\n.*?\n```", re.DOTALL)
_PAGE_NAME = re.compile(r"\bdocs/([\w/-]+\.md)")


class Section(NamedTuple):
    """The text about one function, class or module."""

    page: str
    module: str
    heading: str
    text: str


def render() -> dict[str, str]:
    """Return the index, docs/reference/python.md, and the pages that it lists, by name."""
    sections = list(_sections())
    pages = {}
    rows: list[tuple[str, str]] = []
    for path, (title, _) in PAGES.items():
        own = [one for one in sections if one.page == path]
        linked = (
            _with_links(f"## {one.heading}\n\n{_without_common_arguments(one.text)}", _targets(sections, one))
            for one in own
        )
        about = "Part of the [Python API](python.md), which has the common arguments."
        pages[path] = page(title, "the docstrings", about, *linked)
        rows += _index_rows(own)
    typed = ((f"{name}: {COMMON_TYPES[name]} | None", text) for name, text in COMMON_ARGUMENTS.items())
    common = _with_links(bullets(typed), _targets(sections, sections[0]))
    index = [INTRODUCTION, table(("Module", "Names"), rows), "## Common arguments", common]
    return pages | {"python": page("Python API", "the docstrings", *index)}


def _index_rows(sections: list[Section]) -> Iterator[tuple[str, str]]:
    for module in dict.fromkeys(one.module for one in sections):
        links = {
            one.heading: _link(one.heading.rpartition(".")[2], one.page, one.heading)
            for one in sections
            if one.module == module
        }
        has_section = links.pop(module, None)
        name = _link(module, sections[0].page, module) if has_section else f"`{module}`"
        yield name, ", ".join(links.values())


def _without_common_arguments(text: str) -> str:
    for name, description in COMMON_ARGUMENTS.items():
        text = re.sub(f"\n{re.escape(bullets([(name, description)]))}$", "", text, flags=re.MULTILINE)
    return re.sub(r"\n\n\*\*Arguments\*\*\n(?!\n- )", "", text)


def _markdown(heading: str, docstring: Docstring) -> str:
    if heading not in GUIDE_OF:
        return docstring.markdown()
    return _EXAMPLE.sub(
        f"[Example]({posixpath.normpath(f'../guides/{GUIDE_OF[heading]}')})", docstring.markdown()
    )


def _sections() -> Iterator[Section]:
    source = griffe.load("raylite").modules_collection
    for module_name in MODULES:
        module = importlib.import_module(module_name)
        constants, members = [], []
        for name in sorted(module.__all__, key=_rank):
            value, heading = getattr(module, name), f"{module_name}.{name}"
            if inspect.isfunction(value):
                members.append(_section(module_name, heading, value, _function(heading, value)))
            elif inspect.isclass(value) and _is_ours(value):
                is_twin = name.startswith("Async") and name.removeprefix("Async") in module.__all__
                if not issubclass(value, raylite.Error) and not is_twin:
                    twin = getattr(module, f"Async{name}", None)
                    members.append(_section(module_name, heading, value, _class(heading, value, twin)))
            elif not inspect.ismodule(value):
                docstring = source[heading].docstring
                constants.append((name, Docstring(name, docstring and docstring.value).text))
        about = Docstring(module_name, module.__doc__).markdown()
        yield _section(module_name, module_name, module, (about, bullets(constants)))
        yield from members
    for kind in RETURNED:
        yield _section("raylite", kind.__name__, kind, _class(kind.__name__, kind))


def _section(module: str, heading: str, value: object, blocks: Iterable[str]) -> Section:
    return Section(_page_of(module, heading, value), module, heading, "\n\n".join(filter(None, blocks)))


def _page_of(module: str, heading: str, value: object) -> str:
    if module != "raylite":
        return "python-dbapi" if module == "raylite.dbapi" else "python-modules"
    default = "python-records" if inspect.isclass(value) else "python-functions"
    return FIRST.get(heading.removeprefix("raylite."), default)


def _link(name: str, path: str, heading: str) -> str:
    return f"[`{name}`]({path}.md#{heading.replace('.', '').lower()})"


def _targets(sections: list[Section], current: Section) -> dict[str, tuple[str, str]]:
    """Return the page and heading of each name that a section can mention. Its own module's names take precedence."""
    targets = {prefix + name: ("errors", name) for name in errors.__all__ for prefix in ("", "raylite.")}
    for one in sorted(sections, key=lambda one: one.module == current.module):
        name = one.heading.rpartition(".")[2]
        names = [one.heading]
        if name[0].isupper() and (name not in targets or one.module == current.module):
            names += [name, f"Async{name}"]
        targets |= dict.fromkeys(names, (one.page, one.heading))
        targets |= {member: (one.page, member) for member in re.findall(r"^### (.+)", one.text, re.MULTILINE)}
    return {name: target for name, target in targets.items() if target[1] != current.heading}


def _with_links(text: str, targets: dict[str, tuple[str, str]]) -> str:
    """Link the known names, and the pages of the manual."""
    return _NAME_OUTSIDE_CODE_AND_LINKS.sub(
        lambda found: _link(found[1], *targets[found[1]]) if found[1] in targets else found[0],
        _PAGE_NAME.sub(r"[\1](../\1)", text),
    )


def _rank(name: str) -> tuple[int, bool, str]:
    first = list(FIRST).index(name) if name in FIRST else len(FIRST)
    return first, name[0].isupper(), name


def _is_ours(value: object) -> bool:
    return value.__module__.startswith("raylite")


def _class(heading: str, kind: type, async_twin: type | None = None) -> Iterator[str]:
    name = heading.rpartition(".")[2]
    docstring = Docstring(name, kind.__doc__)
    fields = getattr(kind, "__struct_fields__", ()) or getattr(kind, "_fields", ())
    if kind is raylite.Config:  # its fields have their own page
        fields = ()
    inherited = getattr(kind.__base__, "__struct_fields__", ())  # the base class describes these
    fields = tuple(one for one in fields if one not in inherited)
    if missing := [one for one in fields if one not in docstring.described and not one.startswith("_")]:
        raise Undocumented(f"{name} does not describe {', '.join(missing)}")
    yield _markdown(heading, docstring)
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
        is_public = not key.startswith(("_", "process_"))  # only Django calls a middleware's hooks
        if is_public and (isinstance(value, property) or (inspect.isfunction(value) and _is_ours(value))):
            names.setdefault(value, []).append(key)
    return names


def _entries(name: str, members: dict[Any, list[str]]) -> Iterator[str]:
    owners = {value: one.__name__ for one in SHARE_MEMBERS for value in _members(one) if one.__name__ != name}
    if shared := [f"`{owners[value]}.{keys[0]}`" for value, keys in members.items() if value in owners]:
        yield f"**`{name}` also has:** {', '.join(shared)}."
    for value, (key, *aliases) in members.items():
        if value in owners:
            continue
        heading = f"{name}.{key}"
        yield f"### {heading}"
        if isinstance(value, property):
            yield _markdown(heading, Docstring(heading, value.__doc__))
        else:
            yield from _function(heading, value)
        if aliases:
            yield f"The same applies to {', '.join(f'`{alias}`' for alias in aliases)}."


def _function(heading: str, function: Callable[..., Any]) -> Iterator[str]:
    docstring = Docstring(function.__qualname__, function.__doc__)
    signature = inspect.signature(function)
    parameters = [one for one in signature.parameters.values() if one.name not in ("self", "cls")]
    missing = [one.name for one in parameters if one.name.strip("_") and one.name not in docstring.described]
    if missing and not re.search(r"\b[Ss]ee `", docstring.text):
        raise Undocumented(f"{function.__qualname__} does not describe {', '.join(missing)}")
    name = heading.rpartition(".")[2]
    keyword = "async def" if inspect.iscoroutinefunction(function) else "def"
    if _has_blocking_twins_parameters(function):
        yield code(f"{keyword} {name}(...) -> {signature.return_annotation}", "python")
    else:
        yield code(_signature(f"{keyword} {name}", parameters, signature.return_annotation), "python")
    if types := _public_types(function):  # a code block cannot have links
        yield "Types: " + ", ".join(f"`{one}`" for one in types)
    if scope := scope_by_url(heading):
        yield f"By URL: {scope}"
    yield _markdown(heading, docstring)


def _has_blocking_twins_parameters(function: Callable[..., Any]) -> bool:
    """Return whether this is a function such as `connect_async`, with the parameters of `connect`."""
    if not function.__name__.endswith("_async"):
        return False
    *classes, name = function.__qualname__.removesuffix("_async").split(".")
    owner = functools.reduce(getattr, classes, inspect.getmodule(function))
    twin = getattr(owner, name, None) or getattr(owner, f"{name}_sync")
    parameters = inspect.signature(function).parameters
    return len(parameters) > 2 and parameters == inspect.signature(twin).parameters


def _public_types(function: Callable[..., Any]) -> list[str]:
    """Return the documented classes in a signature, without private classes that have the same name."""
    modules = map(importlib.import_module, MODULES)
    public = [getattr(module, name) for module in modules for name in module.__all__]
    classes = [one for one in (*public, *RETURNED) if inspect.isclass(one) and _is_ours(one)]
    names = dict.fromkeys(re.findall(r"[\w.]+", " ".join(map(str, function.__annotations__.values()))))
    imported = inspect.unwrap(function).__globals__
    return [
        name
        for name in names
        if any(one.__name__ == name and imported.get(name, one) is one for one in classes)
    ]


def _signature(head: str, parameters: list[inspect.Parameter], returns: str) -> str:
    parts: list[str] = []
    for one in parameters:
        if one.kind is one.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        if _needs_no_type(one):
            parts.append(f"{one.name}={one.default!r}")
            continue
        stars = {one.VAR_POSITIONAL: "*", one.VAR_KEYWORD: "**"}.get(one.kind, "")
        default = "" if one.default is one.empty else f" = {_default(one.default)}"
        parts.append(f"{stars}{one.name}: {one.annotation}{default}")
    line = f"{head}({', '.join(parts)}) -> {returns}"
    if len(line) <= LINE_LENGTH:
        return line
    return "\n".join([f"{head}(", *(f"    {part}," for part in parts), f") -> {returns}"])


def _needs_no_type(parameter: inspect.Parameter) -> bool:
    """Return whether the default shows the parameter's type, or the index states it."""
    if parameter.default is None:
        return parameter.annotation == f"{COMMON_TYPES.get(parameter.name)} | None"
    return parameter.annotation == type(parameter.default).__name__


def _default(value: object) -> str:
    if inspect.isclass(value):
        return value.__name__
    return "..." if value is ... else repr(value)
