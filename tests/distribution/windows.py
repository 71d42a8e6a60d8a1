"""Finds the names that Python lacks on Windows, in the stubs of the standard library that mypy ships."""

import ast
import sys
from functools import cache
from importlib.resources import files
from types import SimpleNamespace

MISSING_MODULES = {
    "curses",
    "fcntl",
    "grp",
    "posix",
    "pty",
    "pwd",
    "readline",
    "resource",
    "termios",
    "tty",
    "uvloop",
}
UNSUPPORTED_LOOP_METHODS = {"add_reader", "add_signal_handler", "add_writer"}


class _ForPlatform(ast.NodeTransformer):
    """Removes the branches that a test of `sys.platform` or `sys.version_info` excludes."""

    def __init__(self, platform):
        self._names = {
            "__builtins__": {},
            "sys": SimpleNamespace(platform=platform, version_info=sys.version_info),
        }

    def _value(self, condition):
        if not (source := ast.unparse(condition)).startswith("sys."):
            return None
        try:
            return eval(source, self._names)
        except (NameError, AttributeError):
            return None

    def visit_If(self, node):
        value = self._value(node.test)
        self.generic_visit(node)
        return node if value is None else node.body if value else node.orelse

    def visit_BoolOp(self, node):
        return self.generic_visit(node) if self._value(node) is None else node.values[0]


def parse_for(platform, source):
    return _ForPlatform(platform).visit(ast.parse(source))


def _declared_names(platform, stub):
    for node in parse_for(platform, stub).body:
        match node:
            case (
                ast.FunctionDef(name)
                | ast.ClassDef(name)
                | ast.AnnAssign(ast.Name(name))
                | ast.Assign([ast.Name(name)])
            ):
                yield name
            case ast.ImportFrom(names=names):
                yield from (one.name for one in names)


@cache
def missing_names():
    """Return the names that Linux has and Windows lacks, by module."""
    found = {}
    for path in (
        "errno",
        "mmap",
        "os/__init__",
        "select",
        "selectors",
        "signal",
        "socket",
        "sys/__init__",
        "time",
    ):
        stub = (files("mypy") / f"typeshed/stdlib/{path}.pyi").read_text()
        found[path.partition("/")[0]] = sorted(
            {*_declared_names("linux", stub)} - {*_declared_names("win32", stub)}
        )
    return found


def unavailable_on_windows(source):
    """Return what a module would use on Windows, although Windows lacks it."""
    used = set()
    for node in ast.walk(parse_for("win32", source)):
        match node:
            case ast.Import(names):
                used |= {one.name for one in names}
            case ast.ImportFrom(module, names):
                used |= {module, *(f"{module}.{one.name}" for one in names)}
            case ast.Attribute(attr=name) if name in UNSUPPORTED_LOOP_METHODS:
                used.add(name)
            case ast.Attribute(ast.Name(module), name):
                used.add(f"{module}.{name}")
    names = {f"{module}.{name}" for module, names in missing_names().items() for name in names}
    return used & (names | MISSING_MODULES | UNSUPPORTED_LOOP_METHODS)
