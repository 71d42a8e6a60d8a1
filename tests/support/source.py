"""Where the source is."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDERS = tuple(sorted(path.name for path in (ROOT / "src/raylite").iterdir() if path.is_symlink()))
"""The top-level folders that the package `raylite` links to."""


def source_files():
    return [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
