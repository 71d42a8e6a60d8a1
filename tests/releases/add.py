"""Add the fixtures of a release: `python tests/releases/add.py COMMIT`.

Installs that commit with its locked dependencies, records its public surface in place of the previous one, and has it
write data on a local Ray cluster. Needs git, uv and GNU tar, and takes about five minutes.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent.absolute()


def git(*arguments):
    return subprocess.check_output(["git", "-C", HERE.parents[1], *arguments], timeout=60)


def last_release():
    """Return the newest commit that has fixtures."""
    releases = [one.name for one in (HERE / "fixtures").iterdir() if one.is_dir()]
    return git("rev-list", "--topo-order", "--max-count=1", *releases).decode().strip()


def install(commit, folder):
    """Install a commit with its locked dependencies in a folder, and return the new environment."""
    source, venv = folder / "source", folder / "venv"
    source.mkdir(parents=True)
    subprocess.run(["tar", "-xC", source], input=git("archive", commit), check=True)
    command = [
        "uv",
        "sync",
        "--quiet",
        "--frozen",
        f"--python={sys.executable}",
        "--all-extras",
        "--no-default-groups",
        "--no-editable",
        "--compile-bytecode",  # or Ray's processes may miss their start-up deadlines
    ]
    subprocess.run(command, cwd=source, env=os.environ | {"UV_PROJECT_ENVIRONMENT": str(venv)}, check=True)
    return venv


def add(revision):
    commit = git("rev-parse", "--short=7", f"{revision}^{{commit}}").decode().strip()
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        venv, output = install(commit, home), home / "output"
        output.mkdir()

        # Releases before 0.2.0 do not keep Ray from contacting cloud metadata services and its usage server.
        (home / "ray_bootstrap_config.yaml").write_text("{}")
        environment = {
            "HOME": folder,
            "PATH": f"{venv / 'bin'}:{os.environ['PATH']}",
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_USAGE_STATS_REPORT_URL": "disabled",
        }
        scripts = {
            "surface.py": HERE / "surface.json",
            "write_features.py": output,
            "write_data.py": output,
        }
        for script, target in scripts.items():
            subprocess.run(
                [venv / "bin/python", "-P", HERE / script, target], cwd=home, env=environment, check=True
            )
        shutil.copytree(output, HERE / "fixtures" / commit, dirs_exist_ok=True)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    add(sys.argv[1])
