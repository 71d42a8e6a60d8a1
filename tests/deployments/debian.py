"""What containers without a route out need: a Debian root, Debian's packages and wheels.

The host downloads each once, into `raylite-deployments` in the user's cache directory. Delete that folder for newer
packages. Treat the returned folders as read-only.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import tempfile
import tomllib
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
SUITE = "bookworm"
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "raylite-deployments"
_DEADLINE_SECONDS = 900


def _run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=_DEADLINE_SECONDS, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


def _cached(kind, key, fill):
    """Return the folder for `key`. If there is none yet, `fill` is called with an empty one."""
    folder = _CACHE / f"{kind}-{hashlib.sha256(repr(key).encode()).hexdigest()[:12]}"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            partial = folder.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            fill(partial)
            partial.rename(folder)
    return folder


def root(*packages):
    """Return a root file system with Debian's required packages, apt and `packages`."""

    def fill(folder):
        included = [f"--include={','.join(packages)}"] if packages else []
        # In a namespace of its own, an interrupted debootstrap leaves no /proc mounted in the folder.
        _run("unshare", "--mount", "debootstrap", "--variant=minbase", *included, SUITE, folder)
        for archive in folder.glob("var/cache/apt/archives/*.deb"):
            archive.unlink()

    return _cached("root", (SUITE, sorted(packages)), fill)


def apt_repository(base, *packages):
    """Return a folder from which apt can install `packages` in the root `base`, without their recommendations.

    Its line in sources.list is `deb [trusted=yes] file:FOLDER ./`.
    """

    def fill(folder):
        with tempfile.TemporaryDirectory() as state:
            options = {
                "Dir::Etc::SourceList": base / "etc/apt/sources.list",
                "Dir::Etc::SourceParts": "-",
                "Dir::State::status": base / "var/lib/dpkg/status",
                "Dir::State::Lists": state,
                "Dir::Cache": state,
                "Dir::Cache::Archives": folder,
                "APT::Sandbox::User": "root",
            }
            apt = "apt-get", *(f"-o{name}={value}" for name, value in options.items())
            _run(*apt, "update")
            _run(*apt, "install", "--yes", "--download-only", "--no-install-recommends", *packages)
        with (folder / "Packages").open("w") as index:
            for found in sorted(folder.glob("*.deb")):
                archive = found.rename(folder / found.name.replace("%", "_"))  # apt reads the name as a URL
                content = archive.read_bytes()
                index.write(f"{_run('dpkg-deb', '--field', archive)}Filename: ./{archive.name}\n")
                index.write(f"Size: {len(content)}\nSHA256: {hashlib.sha256(content).hexdigest()}\n\n")

    return _cached("debs", (base.name, sorted(packages)), fill)


def wheelhouse(python):
    """Return a folder with the wheels that `pip install -c constraints.txt .` needs under the interpreter `python`.

    Name it in PIP_FIND_LINKS, and set PIP_NO_INDEX=1.
    """
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())
    required = project["build-system"]["requires"] + project["project"]["dependencies"]
    constraints = REPOSITORY / "constraints.txt"
    version = _run(python, "-c", "import sys; print(sys.version_info[:2])")

    def fill(folder):
        _run(
            "pip",
            "--python",
            python,
            "download",
            "--only-binary=:all:",
            "-c",
            constraints,
            "-d",
            folder,
            *required,
        )

    return _cached("wheels", (version, required, constraints.read_text()), fill)


def copy_repository(destination):
    """Copy what a clone would have after a commit of the working tree."""
    listed = _run("git", "-C", REPOSITORY, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    for name in filter(None, listed.split("\0")):
        if os.path.lexists(REPOSITORY / name):
            (destination / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(REPOSITORY / name, destination / name, follow_symlinks=False)
