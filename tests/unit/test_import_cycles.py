"""No module imports itself through other modules, even inside a function or only for type checking."""

import ast
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

import raylite


def sources_in(folder, package):
    """Return the source of each module by name. Unlike `rglob`, this follows the links in `src/raylite`."""
    found = {}
    for path in folder.iterdir():
        if (path / "__init__.py").is_file():
            found |= sources_in(path, f"{package}.{path.name}")
        elif path.suffix == ".py":
            found[f"{package}.{path.stem}"] = path.read_text()
    return found


def find_cycle(sources):
    """Return the modules of one cycle, or an empty list. A package's own module is named `PACKAGE.__init__`."""

    def module_for(*names):
        return next((one for name in names for one in (name, f"{name}.__init__") if one in sources), None)

    graph = TopologicalSorter()
    for module, source in sources.items():
        imported = set()
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                imported |= {module_for(alias.name) for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                base = resolve_name("." * node.level + (node.module or ""), module.rpartition(".")[0])
                imported |= {module_for(f"{base}.{alias.name}", base) for alias in node.names}
        graph.add(module, *imported - {None, module})
    try:
        graph.prepare()
    except CycleError as error:
        return error.args[1][::-1]
    return []


@pytest.mark.slow
def test_package_has_no_import_cycle():
    sources = sources_in(Path(raylite.__file__).parent, "raylite")
    assert "raylite.client.database" in sources
    cycle = find_cycle(sources)
    assert not cycle, " imports ".join(cycle)


@pytest.mark.parametrize(
    "source",
    [
        "import p.a",
        "from p import a",
        "from .a import name",
        "def function():\n    from p.a import name",
        "if TYPE_CHECKING:\n    from p.a import name",
    ],
)
def test_every_kind_of_import_closes_a_cycle(source):
    assert find_cycle({"p.a": "import p.b", "p.b": source})
    assert not find_cycle({"p.a": "", "p.b": source})
