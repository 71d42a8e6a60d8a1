"""What pip installs is what the folders hold, and what the project says about itself is true."""

from __future__ import annotations

import importlib
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from typing import cast

import pytest
from tests.support.source import FOLDERS

_ROOT = Path(__file__).parents[2]
_PROJECT = tomllib.loads((_ROOT / "pyproject.toml").read_text())
_ELSEWHERE = {
    "tests/simulation",
    "tests/cluster",
    "tests/operations",
    "tests/deployments",
    "tests/recovery",
    "tests/wan",
    "tests/compat",
    "tests/distribution",
    "tests/browser",
}
"""Tests that take long, or need more than a fresh machine has; each has its own command."""


def _files(folder: Path) -> set[str]:
    found = (path.relative_to(folder) for path in folder.rglob("*") if path.is_file())
    return {path.as_posix() for path in found if "__pycache__" not in path.parts}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> zipfile.ZipFile:
    """The wheel, built from a copy in which an older release has left a module in `build/`."""
    source, target = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("wheel")
    for name in (*FOLDERS, "src"):
        ignored = shutil.ignore_patterns("__pycache__", "*.egg-info")
        shutil.copytree(_ROOT / name, source / name, symlinks=True, ignore=ignored)
    (stale := source / "build/lib/raylite/policies").mkdir(parents=True)
    (stale / "versions.py").touch()
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(_ROOT / name, source)
    build = f"from setuptools import build_meta; build_meta.build_wheel({str(target)!r})"
    done = subprocess.run(
        [sys.executable, "-c", build], cwd=source, capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
    (built,) = target.iterdir()
    return zipfile.ZipFile(built)


@pytest.mark.slow
@pytest.mark.parametrize("folder", FOLDERS)
def test_the_wheel_holds_every_file_of_the_folder_and_nothing_else(
    wheel: zipfile.ZipFile, folder: str
) -> None:
    prefix = f"raylite/{folder}/"
    packed = {name.removeprefix(prefix) for name in wheel.namelist() if name.startswith(prefix)}
    assert packed == _files(_ROOT / folder)
    assert all(wheel.read(prefix + name) == (_ROOT / folder / name).read_bytes() for name in packed)


@pytest.mark.slow
def test_the_wheel_puts_nothing_beside_the_package_but_what_pytest_loads(wheel: zipfile.ZipFile) -> None:
    roots = {name.split("/")[0] for name in wheel.namelist()}
    assert _PROJECT["project"]["entry-points"]["pytest11"] == {"raylite": "pytest_raylite"}
    assert roots == {"raylite", "pytest_raylite", f"raylite-{_PROJECT['project']['version']}.dist-info"}
    assert {"raylite/__init__.py", "raylite/py.typed"} <= set(wheel.namelist())


@pytest.mark.slow
def test_a_checkout_without_symbolic_links_is_refused(tmp_path: Path) -> None:
    (tmp_path / "src/raylite").mkdir(parents=True)
    for name in FOLDERS:
        (tmp_path / "src/raylite" / name).write_text(f"../../{name}")
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE", "src/raylite/__init__.py"):
        shutil.copy(_ROOT / name, tmp_path / name)
    build = "from setuptools import build_meta; build_meta.build_wheel('dist')"
    done = subprocess.run(
        [sys.executable, "-c", build], cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 1
    assert "core.symlinks=true" in done.stderr


def test_the_client_distribution_agrees_with_the_full_one() -> None:
    file = tomllib.loads((_ROOT / "packages/client/pyproject.toml").read_text())
    assert file["tool"]["setuptools"] == _PROJECT["tool"]["setuptools"]
    client, full = file["project"], _PROJECT["project"]
    for key in ("version", "requires-python", "license", "scripts", "entry-points"):
        assert client[key] == full[key]
    assert {*client["dependencies"]} < {*full["dependencies"]}
    extras = full["optional-dependencies"]
    assert extras.keys() - client["optional-dependencies"].keys() == {"data", "serve", "test"}
    for name, requirements in client["optional-dependencies"].items():
        expected = set()
        for one in extras.get(name, ()):
            expected.update(
                extras[one.removeprefix("raylite[")[:-1]] if one.startswith("raylite[") else [one]
            )
        assert {*requirements} - {*full["dependencies"]} == expected


def test_every_folder_with_modules_is_a_package() -> None:
    folders = {path.parent for name in FOLDERS for path in (_ROOT / name).rglob("*.py")}
    assert len(folders) > len(FOLDERS)
    assert [folder for folder in folders if not (folder / "__init__.py").exists()] == []


def test_every_folder_of_tests_is_run_by_the_test_command_or_has_its_own() -> None:
    folders = {path.parent.relative_to(_ROOT).as_posix() for path in (_ROOT / "tests").rglob("test_*.py")}
    run = set(cast("list[str]", _PROJECT["tool"]["pytest"]["ini_options"]["testpaths"]))
    assert {"/".join(folder.split("/")[:2]) for folder in folders} <= run | _ELSEWHERE


def test_the_lock_names_no_place_of_this_machine() -> None:
    addresses = re.findall(r'"((?:https?|file|git[+a-z]*):[^"]*|/[^"]*)"', (_ROOT / "uv.lock").read_text())
    assert addresses
    odd = [
        one for one in addresses if not re.match(r"https://(pypi\.org/simple|files\.pythonhosted\.org/)", one)
    ]
    assert odd == []


_BARE = """
import importlib, pkgutil, sys
for name in ("alembic", "django", "flask", "mcp", "openpyxl", "pandas", "pyarrow", "sqlalchemy", "yoyo"):
    sys.modules[name] = None
sys.modules["ray.serve"] = sys.modules["mmh3"] = None
import raylite
try:
    import raylite.serve
except raylite.MissingExtra as error:
    assert 'pip install ".[serve]"' in str(error)
else:
    sys.exit("raylite.serve was imported")
need_more = (".serve", "dataset", "datasink", "sqlalchemy_dialect", "yoyo_backend")
need_more += ("arrow_batches", "arrow_nested", "csv_batches", "csv_cells", "csv_types", "tables.sources")
need_more += ("arrow_sizes", "parquet_batches", "saved_index", "xlsx_batches", "xlsx_cells", "xlsx_package")
need_more += ("alembic_runner", "migrations.listeners", "migrations.redirection", "mcp.server", "raylite.sqlalchemy")
for module in pkgutil.walk_packages(raylite.__path__, "raylite."):
    if not module.name.endswith(need_more) and ".django" not in module.name:
        importlib.import_module(module.name)
"""


@pytest.mark.slow
def test_everything_but_the_extras_is_there_without_them() -> None:
    """`pip install .` brings none of them, and has to be enough for all that the README shows first."""
    done = subprocess.run(
        [sys.executable, "-c", _BARE], capture_output=True, text=True, timeout=60, check=False
    )
    assert not done.returncode, done.stderr


def test_serve_extra_needs_no_package_that_only_newer_rays_bring(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "grpc_reflection", None)
    importlib.reload(importlib.import_module("raylite.integrations.serve"))
