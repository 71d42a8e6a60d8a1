"""Every example of `--help` and of the manual runs in some test, or is listed with the reason why it cannot."""

import re

import pytest
from tests.support import example_setups
from tests.support.doc_examples import MANUAL, ROOT, Example, examples
from tests.support.example_setups import CANNOT_RUN, EVERYWHERE, SETUPS, SOURCES, parts, runnable, steps

EXAMPLES = [one for found in SOURCES.values() for one in found]


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_examples_have_a_runner_and_stay_on_this_machine(source):
    for step in steps(source, 1, 2):
        compile(step.code, source, "exec")


@pytest.mark.slow
@pytest.mark.parametrize("page", MANUAL, ids=lambda page: str(page.relative_to(ROOT)))
def test_no_block_is_overlooked(page):
    fences = re.findall(r"```|~~~", page.read_text())
    assert len(fences) == sum(4 if one.output else 2 for one in examples(page)), (
        "The tests skip indented blocks."
    )


def test_every_listed_example_exists():
    assert CANNOT_RUN.keys() - {part for one in EXAMPLES for part in parts(one)} == set()


def test_every_replacement_is_used():
    assert [
        pattern for pattern in EVERYWHERE if not any(re.search(pattern, one.code) for one in EXAMPLES)
    ] == []


@pytest.mark.slow
@pytest.mark.parametrize("source", SETUPS)
def test_every_setup_has_exactly_one_example(source):
    for pattern in SETUPS[source]:
        assert len([one for one in runnable(source) if re.search(pattern, one.code)]) == 1, pattern


@pytest.mark.parametrize(
    "example",
    [
        Example("sh", "raylite shell --url https://other.example/db/shop"),
        Example("sh", "raylite shell --url http://127.0.0.1:9/db/shop"),
        Example("sh", "raylite backup gs://bucket"),
        Example("sh", "raylite backup s3://bucket?endpoint=other.example"),
        Example("sh", "raylite backup /var/backups"),
        Example("sh", "raylite serve --host 0.0.0.0"),
        Example("sh", "RAY_ADDRESS=head:6380 raylite up"),
        Example("sh", "raylite list | ssh other cat"),
        Example("sh", "export POD=$(kubectl get pods)"),
        Example("sh", "curl other.example"),
        Example("python", 'raylite.connect("https://other.example/db/shop")\n'),
        Example("js", "run()\n"),
    ],
    ids=lambda example: example.code.strip(),
)
def test_new_example_that_cannot_run_here_fails_before_anything_runs(example, monkeypatch):
    monkeypatch.setitem(example_setups.SOURCES, "new", [example])
    with pytest.raises(AssertionError, match="CANNOT_RUN"):
        steps("new", 1, 2)
