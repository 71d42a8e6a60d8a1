"""Add the fixtures of a release: `python tests/releases/add.py COMMIT`.

Installs that commit with its locked dependencies, records its public surface, and has it write data on a local Ray
cluster. Needs git, uv and GNU tar, and takes about five minutes.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent.absolute()


def add(revision):
    git = ["git", "-C", HERE.parents[1]]
    commit = subprocess.check_output(
        [*git, "rev-parse", "--short=7", f"{revision}^{{commit}}"], text=True
    ).strip()
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        source, output, venv = home / "source", home / "output", home / "venv"
        source.mkdir()
        output.mkdir()
        subprocess.run(
            ["tar", "-xC", source], input=subprocess.check_output([*git, "archive", commit]), check=True
        )
        install = [
            "uv",
            "sync",
            "--quiet",
            "--frozen",
            "--all-extras",
            "--no-default-groups",
            "--no-editable",
            "--compile-bytecode",  # or Ray's processes may miss their start-up deadlines
        ]
        subprocess.run(
            install, cwd=source, env=os.environ | {"UV_PROJECT_ENVIRONMENT": str(venv)}, check=True
        )

        # Releases before 0.2.0 do not keep Ray from contacting cloud metadata services and its usage server.
        (home / "ray_bootstrap_config.yaml").write_text("{}")
        environment = {
            "HOME": folder,
            "PATH": f"{venv / 'bin'}:{os.environ['PATH']}",
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_USAGE_STATS_REPORT_URL": "disabled",
        }
        scripts = {
            "surface.py": output / "surface.json",
            "write_features.py": output,
            "write_pickles.py": output,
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
