"""Builds `raylite-client` with setuptools, from a temporary copy of the repository's source.

The copy leaves no build folder in the repository, and makes the source distribution complete.
"""

import shutil
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from setuptools import build_meta

_PROJECT = Path(__file__).resolve().parent
_IGNORED = shutil.ignore_patterns("__pycache__", "*.egg-info", ".*")


def build_wheel(
    wheel_directory: str, config_settings: object = None, metadata_directory: object = None
) -> str:
    """Build the wheel, and return its file name."""
    return _build_in_copy(build_meta.build_wheel, wheel_directory)


def build_sdist(sdist_directory: str, config_settings: object = None) -> str:
    """Build the source distribution, and return its file name."""
    return _build_in_copy(build_meta.build_sdist, sdist_directory)


def _build_in_copy(build: Callable[[str], str], output: str) -> str:
    output = str(Path(output).resolve())
    is_source_distribution = (_PROJECT / "PKG-INFO").exists()
    root = _PROJECT if is_source_distribution else _PROJECT.parents[1]
    with TemporaryDirectory() as copy, chdir(copy):
        for path in (
            root / "README.md",
            root / "LICENSE",
            _PROJECT / "pyproject.toml",
            _PROJECT / "build_backend.py",
        ):
            shutil.copyfile(path, path.name)
        Path("MANIFEST.in").write_text("include build_backend.py\n")
        shutil.copytree(root / "src", "src", ignore=_IGNORED)
        # Git on Windows checks out a symbolic link as a text file.
        for link in list(Path("src/raylite").iterdir()):
            if link.is_file() and (root / link.name).is_dir():
                link.unlink()
                shutil.copytree(root / link.name, link, ignore=_IGNORED)
        return build(output)
