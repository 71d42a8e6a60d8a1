"""Write a snapshot of the public surface of the installed raylite: `RELEASE_PYTHON surface.py OUTPUT`.

The snapshot is a JSON object with one item a line. It covers Python names and signatures, commands, HTTP routes, entry
points and extras. A release runs this script, so it imports nothing from the tests. It starts no cluster.
"""

import ast
import asyncio
import enum
import inspect
import json
import re
import sys
import tempfile
import textwrap
from importlib import import_module, metadata, util
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import click

PUBLIC_MODULES = (
    "raylite",
    "raylite.dbapi",
    "raylite.http",
    "raylite.serve",
    "raylite.errors",
    "raylite.policies.routing",
)
SPECIAL_METHOD = re.compile(r"__(a?(enter|exit|iter|next)|call|len|getitem|contains)__")
# Constructors of other classes are private: raylite creates databases, results and errors itself.
USER_CONSTRUCTED = ("raylite.policies.routing.", "raylite.http.Leave", "raylite.dbapi.Seen")
LITERAL = str | int | float | None


def snapshot():
    """Return the facts about each public item, by the item's name."""
    distribution = metadata.distribution("raylite")
    items = {f"extra {name}": {} for name in distribution.metadata.get_all("Provides-Extra")}
    items |= {f"entry-point {point.group} {point.name}": {} for point in distribution.entry_points}
    (script,) = distribution.entry_points.select(group="console_scripts", name="raylite")
    items.update(command_items("cli raylite", script.load()))
    items.update(route_items(asyncio.run(http_application())))
    for name in filter(util.find_spec, PUBLIC_MODULES):
        items.update(module_items(import_module(name)))
    # Django settings name this package. Importing its backend would need the extra.
    if util.find_spec("raylite.django") and util.find_spec("raylite.django.base"):
        items["raylite.django.base"] = {}
    return items


def module_items(module):
    names = getattr(module, "__all__", None) or [
        name for name, value in vars(module).items() if inspect.getmodule(value) is module and name[0] != "_"
    ]
    for name in names:
        key, value = f"{module.__name__}.{name}", getattr(module, name)
        if inspect.isclass(value) and value.__module__.startswith("raylite"):
            yield from class_items(key, value)
        else:
            yield key, function_facts(value) if inspect.isfunction(value) else {}


def class_items(key, cls):
    is_protocol = getattr(cls, "_is_protocol", False)
    bases = [
        base
        for base in cls.__mro__
        if base.__module__ == cls.__module__ or base.__module__.startswith("raylite")
    ]
    names = {name for base in bases for name in attribute_names(base)}
    names = sorted(name for name in names if name[0] != "_" or SPECIAL_METHOD.fullmatch(name))
    if is_protocol:
        yield key, {"requires": names}
    elif issubclass(cls, Exception):
        yield key, {"bases": [base.__name__ for base in cls.__mro__[1:-3] if base.__name__[0] != "_"]}
    else:
        yield key, function_facts(cls) if key.startswith(USER_CONSTRUCTED) else {}
    for name in names:
        value, facts = getattr(cls, name, None), {}
        if inspect.isfunction(value) or inspect.ismethod(value):
            facts = function_facts(value)
            if is_protocol:  # Users implement these, so raylite must not pass more or accept less.
                signature = inspect.signature(value)
                facts["requires"] = list(signature.parameters)
                facts["returns"] = str(signature.return_annotation).split(" | ")
        elif isinstance(value, enum.Enum):
            facts = {"value": value.value}
        elif issubclass(cls, Exception) and isinstance(value, int):
            facts = {"value": value}
        yield f"{key}.{name}", facts


def attribute_names(cls):
    yield from vars(cls)
    yield from inspect.get_annotations(cls)
    constructor = vars(cls).get("__init__")
    if inspect.isfunction(constructor) and Path(constructor.__code__.co_filename).is_file():
        for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(constructor)))):
            match node:
                case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                    yield node.attr


def function_facts(function):
    """Describe the calls that a function accepts. Callers know a positional-only parameter by its index."""
    facts = {"positional": [], "keywords": [], "requires": [], "defaults": {}}
    for index, parameter in enumerate(inspect.signature(function).parameters.values()):
        name, kind, default = parameter.name, parameter.kind, parameter.default
        if kind is parameter.VAR_POSITIONAL:
            facts["positional"].append("*")
        elif kind is parameter.VAR_KEYWORD:
            facts["keywords"].append("**")
        elif name != "self":
            if kind is parameter.POSITIONAL_ONLY:
                name = str(index)
            facts["keywords" if kind is parameter.KEYWORD_ONLY else "positional"].append(name)
            if default is parameter.empty:
                facts["requires"].append(name)
            elif isinstance(default, LITERAL):
                facts["defaults"][name] = default
    return {"kind": "async" if inspect.iscoroutinefunction(function) else "def", **without_empty(facts)}


def command_items(key, command):
    arguments = [parameter for parameter in command.params if isinstance(parameter, click.Argument)]
    required = []
    for parameter in command.params:
        names = [f"#{arguments.index(parameter) + 1}"] if parameter in arguments else parameter.opts
        if parameter.required:
            required.append(max(names, key=len))
        default = parameter.default
        facts = {
            "kind": "flag" if getattr(parameter, "is_flag", False) else "value",
            "repeatable": parameter.multiple,
            "choices": [str(choice) for choice in getattr(parameter.type, "choices", ())],
            "value": str(default) if default and isinstance(default, LITERAL | Path) else None,
        }
        for name in (*names, *parameter.secondary_opts):
            yield f"{key} {name}", without_empty(facts)
    yield key, without_empty({"requires": required})
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            yield from command_items(f"{key} {name}", subcommand)


async def http_application():
    """Start the application as a gateway does, with a mock in place of the cluster, and return it unwrapped."""
    module = inspect.getmodule(import_module("raylite.http").application)
    with (
        tempfile.TemporaryDirectory() as folder,
        patch.object(module, "Runtime", return_value=Mock(close=AsyncMock())),
        patch.object(module, "AdmissionMiddleware") as admission,
        patch.object(module, "SheddingMiddleware", return_value=AsyncMock(), create=True),
    ):
        async with module.hosted(Mock(), "weur", Path(folder, "spool"), authorizer=Mock()):
            return admission.call_args.args[0]


def route_items(application):
    def route_key(method, path):
        return f"{method.upper()} " + re.sub(r"\{\w+\}", "*", path)

    for route in application.routes:
        for method in getattr(route, "methods", ()):
            yield route_key(method, route.path), {}
    document = application.openapi()
    schemas = document.get("components", {}).get("schemas", {})
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            inputs = {
                f"{parameter['in']}:{parameter['name']}": parameter["required"]
                for parameter in operation.get("parameters", ())
                if parameter["in"] != "path"
            }
            inputs |= body_fields(operation.get("requestBody", {}), schemas)
            facts = {
                "inputs": sorted(inputs),
                "requires": sorted(name for name, required in inputs.items() if required),
                "outputs": sorted(body_fields(operation["responses"].get("200", {}), schemas)),
            }
            yield route_key(method, path), without_empty(facts)


def body_fields(body, schemas):
    return schema_fields(body.get("content", {}).get("application/json", {}).get("schema", {}), schemas)


def schema_fields(schema, schemas):
    """Map the dotted name of each field to whether every valid value has it."""
    if "$ref" in schema:
        remaining = dict(schemas)  # A schema may refer to itself.
        return schema_fields(remaining.pop(schema["$ref"].split("/")[-1], {}), remaining)
    if "items" in schema:
        return schema_fields(schema["items"], schemas)
    variants = [schema_fields(variant, schemas) for variant in schema.get("anyOf", schema.get("oneOf", ()))]
    fields = {name: all(other.get(name) for other in variants) for variant in variants for name in variant}
    for name, child in schema.get("properties", {}).items():
        fields[name] = name in schema.get("required", ())
        for inner, required in schema_fields(child, schemas).items():
            fields[f"{name}.{inner}"] = fields[name] and required
    return fields


def without_empty(facts):
    return {name: value for name, value in facts.items() if value}


def write(items, output):
    lines = (json.dumps({key: items[key]}, separators=(",", ":"))[1:-1] for key in sorted(items))
    output.parent.mkdir(parents=True, exist_ok=True)
    output.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    write(snapshot(), Path(sys.argv[1]))
