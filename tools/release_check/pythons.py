"""Print the path of a current Python of a supported version. If there is none, install conda-forge's.

`.ci/run` runs this file before it has installed anything, so the file uses only the standard library.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tomllib
from importlib.util import find_spec
from pathlib import Path

OLDEST_PATCH_RELEASES = {"3.12": 10, "3.13": 16, "3.14": 8}
"""An earlier release is not tested, because patch releases change behaviour that raylite relies on, as in asyncio."""
INSTALL_TIMEOUT_SECONDS = 1200
_PROBE_TIMEOUT_SECONDS = 60
_PROBE = "import ensurepip, sys; print(*sys.version_info[:3], sep='.')"


def supported_versions() -> list[str]:
    """Return the versions, such as "3.11", that the project in the working directory permits. The newest is last."""
    permitted = tomllib.loads(Path("pyproject.toml").read_text())["project"]["requires-python"]
    if not (bounds := re.fullmatch(r">=3\.(\d+), ?<3\.(\d+)", permitted)):
        raise ValueError(f"requires-python must have the form '>=3.11,<3.15', but it is {permitted!r}")
    return [f"3.{minor}" for minor in range(int(bounds[1]), int(bounds[2]))]


def find_or_install(version: str, prefix: Path) -> Path:
    """Return a current Python from the path, or else install one into `prefix`. Exit if neither is possible."""
    for folder in os.get_exec_path():
        if _is_current(python := Path(folder, f"python{version}").absolute(), version):
            return python
    oldest = f"{version}.{OLDEST_PATCH_RELEASES.get(version, 0)}"
    need = f"The tests need python{version} on the path, in release {oldest} or later and with ensurepip."
    if not shutil.which("micromamba"):
        sys.exit(f"{need} Install it, or install micromamba, which then fetches it from conda-forge.")
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix)]
    command += ["--override-channels", "--channel", "conda-forge", f"python={version}", f"python>={oldest}"]
    subprocess.run(command, stdout=sys.stderr, timeout=INSTALL_TIMEOUT_SECONDS, check=False)
    if not _is_current(python := prefix.absolute() / "bin" / f"python{version}", version):
        sys.exit(f"{need} micromamba could not install it from conda-forge.")
    return python


def _is_current(python: Path, version: str) -> bool:
    """Return whether a program is a recent release of this version, and can create environments."""
    try:
        release = subprocess.check_output(
            [python, "-c", _PROBE], stderr=subprocess.DEVNULL, text=True, timeout=_PROBE_TIMEOUT_SECONDS
        )
    except (OSError, subprocess.SubprocessError):  # pyenv's shim fails unless its version is selected
        return False
    found, _, patch = release.strip().rpartition(".")
    return found == version and int(patch) >= OLDEST_PATCH_RELEASES.get(version, 0)


def main() -> None:
    """Print only the path to standard output."""
    versions = supported_versions()
    if sys.argv[1:] == ["--check"]:  # whether this interpreter can run CI
        sys.exit(not (f"3.{sys.version_info.minor}" in versions and find_spec("ensurepip")))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", choices=[*versions, "newest"])
    parser.add_argument("prefix", type=Path, help="where to install Python if necessary")
    options = parser.parse_args()
    print(find_or_install(versions[-1] if options.version == "newest" else options.version, options.prefix))


if __name__ == "__main__":
    main()
