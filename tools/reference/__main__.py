"""Rewrite the generated parts of the docs, or check that they are up to date."""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from tools.reference import cli, errors, figures, http, limits, metrics, python_api, settings

ROOT = Path(__file__).parents[2]
REFERENCE = {
    "cli": cli,
    "errors": errors,
    "settings": settings,
    "limits": limits,
    "metrics": metrics,
    "http": http,
}
WITH_FIGURES = ("README.md", "docs/performance.md", "docs/internals/benchmarks.md")


def generate() -> dict[str, str]:
    """Return the text that each generated page should have, by path."""
    results = json.loads((ROOT / "benchmarks/results.json").read_text())
    try:
        figures.check_main_runs(results)
    except ValueError as error:
        sys.exit(str(error))
    pages = {f"docs/reference/{name}.md": module.render() for name, module in REFERENCE.items()}
    pages |= {f"docs/reference/{name}.md": text for name, text in python_api.render().items()}
    return pages | {path: figures.fill((ROOT / path).read_text(), results) for path in WITH_FIGURES}


def main() -> None:
    """Write the pages that are out of date. With `--check`, name them and fail instead."""
    parser = argparse.ArgumentParser(prog="just reference", description=__doc__)
    parser.add_argument(
        "--check", action="store_true", help="change nothing, and fail if a page is out of date"
    )
    check = parser.parse_args().check
    stale = {
        path: text
        for path, text in generate().items()
        if not (ROOT / path).exists() or (ROOT / path).read_text() != text
    }
    if check and stale:
        sys.exit(f"Out of date: {', '.join(stale)}. Run `just reference`.")
    for path, text in stale.items():
        (ROOT / path).write_text(text)
        print(f"Wrote {path}")


if __name__ == "__main__":
    main()
