"""The Python examples of the guides run against `raylite.local()` and print what the guides show.

tests/cluster/test_examples.py runs the guides that have commands or Ray tasks.
"""

import sys

import pytest
from tests.support.doc_examples import GUIDES, examples, program, run, runs_locally

WITHOUT_RAY = [page.stem for page in GUIDES if runs_locally(page)]

VISIT_THE_WEB_APPLICATION = """
from fastapi.testclient import TestClient

for name in ("tenant-acme", "tenant-globex"):
    raylite.connect(name, create=True).exec("CREATE TABLE orders (customer TEXT, qty INTEGER)")

async def logged_in(scope, receive, send):
    await app(scope | {"session": {"tenant": "acme"}}, receive, send)

with TestClient(logged_in) as client:
    def query(database, sql):
        return client.post(f"/sql/client/v4/accounts/raylite/d1/database/{database}/query", json={"sql": sql})

    raylite.connect("tenant-acme").execute("INSERT INTO orders VALUES ('ada', 3), ('grace', 5)")
    assert not query("mine", "DELETE FROM orders").json()["success"]
    assert query("mine", "SELECT count(*) AS n FROM orders").json()["result"][0]["results"] == [{"n": 2}]
    assert query("tenant-globex", "SELECT 1").status_code == 401
"""
FOLLOW_A_QUERY = """
follow(db.prepare("SELECT 1"), lambda result: __import__("sys").exit(result.rows != [(1,)]))
"""


def python_examples(page):
    return [one for one in examples(f"docs/{page}.md") if one.language == "python"]


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("guide", [*WITHOUT_RAY, "import-export", "tenants", "usage"])
def test_guide_examples_print_what_the_guide_shows(guide, tmp_path):
    found = python_examples(f"guides/{guide}")
    code, output = program(found)
    if guide == "python-tools":
        code += "import raylite\n" + VISIT_THE_WEB_APPLICATION
    if guide == "live-queries":
        code += FOLLOW_A_QUERY
    start = "__import__('raylite').local()\n"  # the guide must have its own imports
    assert run([sys.executable, "-c", start + code], cwd=tmp_path, timeout=100) == output


@pytest.mark.slow
def test_pytest_example_passes(tmp_path):
    [example] = [one for one in python_examples("guides/connecting") if "def test_" in one.code]
    (tmp_path / "test_example.py").write_text(example.code)
    assert "1 passed" in run([sys.executable, "-m", "pytest"], cwd=tmp_path, timeout=100)
