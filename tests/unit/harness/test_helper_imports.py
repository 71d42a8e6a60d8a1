"""Nothing imports a test module. Ruff and import-linter cannot check this, because neither matches part of a name."""

import re

import pytest
from tests.support.source import ROOT

IMPORT = re.compile(r"^ *(?:import tests\b|from (?:tests\b|\.)\S* import )(?:\([^)]*|.*)", re.MULTILINE)


def imports_of_tests(source):
    return [one for one in IMPORT.findall(source) if re.search(r"\btest_", one)]


def test_no_module_imports_a_test_module():
    files = [path for folder in ("tests", "benchmarks", "tools") for path in (ROOT / folder).rglob("*.py")]
    assert files
    found = [f"{path}: {one}" for path in files for one in imports_of_tests(path.read_text())]
    assert not found, (
        "Move the shared code to tests/support, or to a plain module of the folder that uses it."
    )


@pytest.mark.parametrize(
    "source",
    [
        "from tests.unit.test_one import helper",
        "from tests.unit import (\n    helpers,\n    test_one,\n)",
        "def late():\n    import tests.unit.test_one as one",
        "from .test_one import *",
        "from . import test_one",
    ],
)
def test_each_form_of_import_is_found(source):
    assert imports_of_tests(source)
