"""Builds `raylite-client`, and installs it into new virtual environments. Needs `uv` and a package index."""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.support.source import ROOT


def run(*command, check=True, **options):
    options = {"capture_output": True, "text": True, "timeout": 600, **options}
    if "input" not in options:
        options["stdin"] = subprocess.DEVNULL
    done = subprocess.run(command, check=False, **options)
    assert not (check and done.returncode), f"{command}\n{done.stdout}\n{done.stderr}"
    return done


def uv(*arguments):
    program = os.environ.get("UV") or shutil.which("uv")
    assert program, "These tests need uv, on PATH or in the variable UV."
    return run(program, *arguments)


def build_client_wheel(folder):
    build = f"import build_backend; build_backend.build_wheel({str(folder)!r})"
    run(sys.executable, "-Bc", build, cwd=ROOT / "packages/client")
    return next(folder.glob("*.whl"))


@dataclass
class Environment:
    """A virtual environment."""

    folder: Path

    @classmethod
    def create(cls, folder, *arguments):
        """Create an environment, and pass the arguments to `uv pip install`."""
        created = cls(folder)
        uv("venv", "--no-project", "--python", sys.executable, folder)
        uv("pip", "install", "--python", created.python, *arguments)
        return created

    @property
    def python(self):
        return self.folder / "bin/python"

    def variables(self, **more):
        """Return the variables for a process that sees neither this repository nor the user's system."""
        kept = {
            key: value
            for key, value in os.environ.items()
            if not key.startswith(("PYTHON", "PYTEST", "RAYLITE"))
        }
        own = {
            "PATH": f"{self.folder / 'bin'}:{os.environ['PATH']}",
            "RAYLITE_DATA": str(self.folder / "data"),
        }
        return kept | own | more

    def run(self, program, *arguments, env=None, cwd=None, **options):
        """Run one of the environment's programs. It must succeed, unless `check` is false."""
        variables = self.variables(**env or {})
        return run(
            self.folder / "bin" / program, *arguments, env=variables, cwd=cwd or self.folder, **options
        )
