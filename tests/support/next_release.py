"""Installs a copy of this source as a later release, in an environment that shares the current dependencies."""

import compileall
import shutil
import sys
import venv
from pathlib import Path

import raylite
from raylite.protocol.versions import PROTOCOL

RELEASE = "99.0.0"


def install(folder):
    """Return the `raylite` command of the new environment. Its protocol is incompatible with the current one."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    shutil.copytree(Path(raylite.__file__).parent, packages / "raylite")
    (packages / "dependencies.pth").write_text(
        "\n".join(one for one in sys.path if one.endswith("site-packages"))
    )
    with (packages / "raylite/protocol/versions.py").open("a") as file:
        file.write(f"RELEASE = {RELEASE!r}\nPROTOCOL = {PROTOCOL + 1}\n")
    compileall.compile_dir(packages, quiet=1)
    return [str(folder / "bin/python"), "-P", "-m", "raylite.cli.main"]
