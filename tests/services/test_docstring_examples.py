"""Runs the `Example:` blocks in the docstrings of the public API, which become docs/reference/python.md.

The examples run against `raylite.local()` in a temporary directory. Each may use two names without defining them:

- `raylite`, the package;
- `db`, a new database "shop" whose table `orders (id, customer, qty)` holds (1, 'ada', 3) and (2, 'grace', 5).

If an example defines a function whose name starts with `test_`, the function is called with `db` as its fixture.
All examples share one subprocess, because importing Ray Serve is slow, issues warnings and configures logging.
"""

from __future__ import annotations

import inspect
import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import CodeType
from typing import Any
from unittest.mock import patch

import pytest
from tests.support.doc_examples import EXAMPLE, NEED_RAY, ROOT

SHOP = """
CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, qty INTEGER);
INSERT INTO orders VALUES (1, 'ada', 3), (2, 'grace', 5);
"""


@pytest.mark.release
def test_every_example_of_the_public_api_runs(tmp_path: Path) -> None:
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))  # for `tests.support`
    done = subprocess.run(
        [sys.executable, "-P", __file__],
        cwd=tmp_path,
        env=os.environ | {"RAYLITE_DATA": str(tmp_path / "data"), "PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    passed = set(re.findall(r"^passed (\S+)$", done.stdout, re.MULTILINE))
    assert passed >= {
        "raylite.Database.batch",
        "raylite.dbapi.connect",
        "raylite.serve.TaskQueue",
        "raylite_db",
    }
    page = "".join(one.read_text() for one in (ROOT / "docs/reference").glob("python-*.md"))
    sections = [one for one in re.split(r"^#+ ", page, flags=re.MULTILINE) if "**Example**" in one]
    covered = {*passed, *NEED_RAY, "raylite.local"}
    names = [one.split()[0] for one in sections]
    assert "Database.batch" in names
    assert [name for name in names if not any(f".{one}".endswith(f".{name}") for one in covered)] == []


def public_objects() -> Iterator[tuple[str, object]]:
    import pytest_raylite
    import raylite
    from raylite import dbapi, http, migrations, serve, sqlalchemy

    yield "raylite_db", pytest_raylite.raylite_db
    for module in (raylite, dbapi, http, migrations, serve, sqlalchemy):
        for name in module.__all__:
            value = getattr(module, name)
            yield f"{module.__name__}.{name}", value
            if inspect.isclass(value) and value.__module__.startswith("raylite."):
                for member, found in inspect.getmembers(value):
                    if not member.startswith("_") and not inspect.ismethoddescriptor(found):  # as of `str`
                        yield f"{module.__name__}.{name}.{member}", found


def compiled_examples() -> dict[str, CodeType]:
    examples: dict[str, CodeType] = {}
    for name, value in public_objects():
        text = inspect.getdoc(value) or ""
        if "Example:" in text or "```" in text:
            found = EXAMPLE.search(text)
            assert found, f"{name} needs an Example: section with a python block"
            assert text.count("```") == 2, f"{name} has more than one code block"
            examples[name] = compile(textwrap.dedent(found[1]), f"<example of {name}>", "exec")
    return examples


def run_examples() -> None:
    import raylite
    from raylite.client.catalogue import delete_database

    examples = compiled_examples()
    for name in NEED_RAY:
        del examples[name]
    exec(examples.pop("raylite.local"), {"raylite": raylite})  # this example starts its own system
    with raylite.local():
        for name, code in examples.items():
            db = raylite.connect("shop", create=True)
            db.exec(SHOP)
            names: dict[str, Any] = {"raylite": raylite, "db": db}
            exec(code, names)
            for test in [value for key, value in names.items() if key.startswith("test_")]:
                test(db)
            print("passed", name)
            delete_database("shop")


if __name__ == "__main__":
    with patch(
        "ray.init", side_effect=SystemExit("An example tried to start Ray. Add its name to NEED_RAY.")
    ):
        run_examples()
