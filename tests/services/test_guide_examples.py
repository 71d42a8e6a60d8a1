"""The Python examples of the guides run against `raylite.local()` and print what the guides show."""

import sys

import pytest
from tests.doc_examples import ROOT, examples, run


def python_examples(guide):
    found = [one for one in examples(f"docs/guides/{guide}.md") if one.language == "python"]
    assert found
    return "".join(one.code for one in found), "".join(one.output for one in found)


@pytest.mark.parametrize(
    "guide",
    [
        "change-feed",
        "functions",
        "transactions",
        "large-results",
        "errors-and-retries",
        "python-tools",
        "tenants",
    ],
)
def test_guide_examples_print_what_the_guide_shows(guide):
    code, output = python_examples(guide)
    assert run([sys.executable, "-c", f"import raylite\nraylite.local()\n{code}"], timeout=100) == output


def test_example_of_the_testing_guide_passes(tmp_path):
    (tmp_path / "test_example.py").write_text(python_examples("testing")[0])
    assert "1 passed" in run([sys.executable, "-m", "pytest"], cwd=tmp_path, timeout=100)


@pytest.mark.parametrize("page", sorted(ROOT.glob("docs/guides/*.md")), ids=lambda page: page.stem)
def test_guide_fragments_compile(page):
    for example in examples(page):
        if example.language in ("py", "python"):
            compile(example.code, page.name, "exec")
