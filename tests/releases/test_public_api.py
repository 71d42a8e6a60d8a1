"""The manual names the public modules, and its reference has every public method."""

import inspect
import re
from pathlib import Path

import pytest
from tests.releases.surface import PUBLIC_MODULES

import raylite
from raylite import dbapi

DOCS = Path(__file__).parents[2] / "docs"


def members():
    """Yield the heading of each method and property that has no leading underscore."""
    for module in (raylite, dbapi):
        for name in module.__all__:
            kind = getattr(module, name)
            if not inspect.isclass(kind) or issubclass(kind, Exception):
                continue
            for key in dir(kind):
                value = inspect.getattr_static(kind, key)
                function = value.fget if isinstance(value, property) else value
                is_ours = inspect.isfunction(function) and function.__module__.startswith("raylite")
                if is_ours and key[0] != "_" and key == function.__name__:  # an alias has no entry of its own
                    yield f"{name}.{key}"


def test_reference_has_every_public_member():
    """CI checks that the pages are what `just reference` generates."""
    text = "".join(page.read_text() for page in DOCS.glob("reference/python-*.md"))
    documented = set(re.findall(r"^### (\S+)$", text, re.MULTILINE))
    for name, shared in re.findall(r"^\*\*`(\w+)` also has:\*\* (.*)", text, re.MULTILINE):
        documented |= {f"{name}.{key}" for key in re.findall(r"\[`\w+\.(\w+)`\]", shared)}
    documented |= {f"Async{name}" for name in documented}  # an async class shares its blocking twin's entries
    assert not {*members()} - documented


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_manual_lists_every_module_that_the_surface_check_covers(module):
    section = (DOCS / "reference/compatibility.md").read_text().partition("## The public API")[2]
    assert f"`{module}`" in section.partition("\n## ")[0]
