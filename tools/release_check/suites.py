"""The suites of a release check, and what each one needs."""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from tools.release_check.pythons import supported_versions

PREREQUISITES = {
    "ci": ("root",),
    "cluster/examples": ("curl", "jq", "openssl"),
    "cluster/head_loss": ("redis-server",),
    "cluster/stays_local": ("unshare", "ip", "ss"),
    "compat/aws": ("root", "ip", "unshare", "/usr/sbin/sshd", "rsync"),
    "compat/clients": ("npm",),
    "compat/libsql": ("npm",),
    "compat/monitoring": ("prometheus",),
    "compat/stores": ("azurite-blob", "minio", "weed"),
    "compat/ui": ("chromium",),
    "deployments": ("root", "ip", "unshare", "debootstrap", "openssl", "curl"),
    "deployments/containers": ("buildah", "podman", "crun", "catatonit", "iptables", "micromamba"),
    "deployments/systemd": ("systemd-nspawn", "journalctl"),
    "operations": ("root", "ip", "unshare", "sysctl", "nginx", "openssl", "curl", "systemd-analyze", "nft"),
    "operations/soak": ("weed",),
    "python": ("root",),
    "wan": ("root", "ip", "/usr/sbin/sshd", "rsync"),
}
DEADLINE_MINUTES = {
    "ci": 90,
    "cluster/examples": 60,
    "compat/aws": 45,
    "compat/django_suite": 60,
    "compat/programs": 40,
    "deployments/containers": 45,
    "deployments/systemd": 45,
    "operations/scenarios": 60,
    "operations/soak": 80,
    "operations/upgrade": 45,
    "portable": 60,
    "recovery": 45,
    "release": 90,
    "seeds/backups": 90,
    "seeds/chores": 90,
    "seeds/history": 90,
    "seeds/liveness": 90,
    "seeds/regions": 90,
    "seeds/system": 90,
    "wan": 40,
}
DEFAULT_DEADLINE_MINUTES = 30
SYSTEM_SEEDS = 200
BACKUP_SEEDS = 50
PROTOCOL_SEEDS = 1000


@dataclass(frozen=True)
class Suite:
    """One row of the table, and the arguments of `just` that run it."""

    name: str
    arguments: tuple[str, ...]

    @property
    def deadline_minutes(self) -> float:
        """The time after which the suite is stopped."""
        return DEADLINE_MINUTES.get(self.name, DEFAULT_DEADLINE_MINUTES)

    def is_named(self, name: str) -> bool:
        """Return whether `name` selects this suite. A group's name, such as `cluster`, selects all of its suites."""
        return name in (self.name, self.name.partition("/")[0])

    def missing(self) -> list[str]:
        """Return the prerequisites that this machine lacks."""
        return [
            need
            for name, needs in PREREQUISITES.items()
            if self.is_named(name)
            for need in needs
            if not (os.geteuid() == 0 if need == "root" else shutil.which(need))
        ]


def discover(commit: str) -> list[Suite]:
    """Return the suites of the project in the working directory.

    The commit's hash draws the simulators' seeds. Each commit gets new ones, and a second run cannot evade a failure.
    """
    seeds = f"--seed={int(commit[:6], 16) * PROTOCOL_SEEDS}", f"--processes={os.cpu_count() or 1}"
    entry_points = *Path("tests/compat").glob("*/test_*.py"), *Path("tests/compat").glob("*/__main__.py")
    return [
        Suite("ci", ("ci",)),
        *(Suite(f"python/{version}", ("python", version)) for version in supported_versions()),
        Suite("release", ("test", "-m", "release")),
        Suite("seeds/protocol", ("simulate", *seeds, f"--seeds={PROTOCOL_SEEDS}")),
        Suite("seeds/system", ("simulate-system", *seeds, f"--seeds={SYSTEM_SEEDS}")),
        Suite("seeds/history", ("simulate-system", "--history", *seeds, f"--seeds={SYSTEM_SEEDS}")),
        Suite("seeds/backups", ("simulate-system", "--backups", *seeds, f"--seeds={BACKUP_SEEDS}")),
        Suite("seeds/chores", ("simulate-system", "--chores", *seeds, f"--seeds={BACKUP_SEEDS}")),
        Suite("seeds/liveness", ("simulate-system", "--liveness", *seeds, f"--seeds={SYSTEM_SEEDS}")),
        Suite("seeds/regions", ("simulate-regions", *seeds, f"--seeds={SYSTEM_SEEDS}")),
        *(
            Suite(f"compat/{name}", ("compat", name))
            for name in sorted({path.parent.name for path in entry_points})
        ),
        *(Suite(name, (name,)) for name in ("distribution", "portable", "recovery", "wan")),
        *(
            Suite(f"{recipe}/{path.stem.removeprefix('test_')}", (recipe, "-k", path.name))
            for recipe in ("operations", "deployments")
            for path in sorted(Path("tests", recipe).glob("test_*.py"))
        ),
        Suite("chaos", ("chaos", "--seed=1", "--minutes=0")),
        *(
            Suite(
                f"cluster/{path.stem.removeprefix('test_')}",
                ("test", "--numprocesses=0", "--timeout=600", str(path)),
            )
            for path in sorted(Path("tests/cluster").glob("test_*.py"))
            if path.name != "test_sessions.py"  # one of the quick tests
        ),
    ]
