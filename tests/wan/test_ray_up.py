"""`ray up` with the cluster file for machines of one's own, over ssh: two that share nothing but this one's kernel."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest
import yaml
from tests.support.waiting import wait_until
from tests.wan.network import Network

ROOT: Final = Path(__file__).parents[2]
LAPTOP, HEAD, WORKER = "laptop", "weur", "apac"
MACHINE = """
set -e
mount --bind {disk}/root /root
mount --bind {disk}/tmp /tmp
mount -t tmpfs run /run
mkdir -m 755 /run/sshd
exec /usr/sbin/sshd -D -f {disk}/sshd
"""


class Machines:
    """A context manager. folder: outside of /tmp and /root, which each machine has for itself."""

    def __init__(self, folder: Path, network: Network) -> None:
        self._folder, self._network, self._undo = folder, network, ExitStack()
        self.shared_folder = folder / "cold"

    def __enter__(self) -> Machines:
        folder, home = self._folder, self._folder / LAPTOP
        (home / ".ray").mkdir(parents=True)
        (home / ".ray" / "auth_token").write_text("0123456789abcdef" * 4)
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / "key"], check=True)
        wheels = folder / "wheels"  # these machines reach nothing but one another
        subprocess.run([sys.executable, "-m", "venv", folder / "pip"], check=True)
        download = [
            f"{folder}/pip/bin/pip",
            "download",
            "-q",
            "-d",
            str(wheels),
            "-c",
            str(ROOT / "constraints.txt"),
        ]
        subprocess.run([*download, str(ROOT), "setuptools>=77"], check=True)
        for region in (HEAD, WORKER):
            disk = folder / region
            (disk / "root" / ".config" / "pip").mkdir(parents=True)
            (disk / "tmp").mkdir(mode=0o777)
            (disk / "root" / "region").write_text(f"{region}\n")
            (disk / "root" / "ray_bootstrap_config.yaml").write_text("{}\n")  # Ray asks no metadata service
            (disk / "root" / ".bashrc").write_text("# of this machine\n")
            (disk / "sshd").write_text(
                f"HostKey {disk}/host_key\nAuthorizedKeysFile {disk}/key.pub\nStrictModes no\nPidFile none\n"
                "SetEnv RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=disabled\n"
            )
            (disk / "root" / ".config" / "pip" / "pip.conf").write_text(
                f"[global]\nno-index = true\nfind-links = {wheels}\n"
            )
            shutil.copy(home / "key.pub", disk / "key.pub")
            subprocess.run(
                ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", disk / "host_key"], check=True
            )
            alone = [
                "unshare",
                "--mount",
                "--pid",
                "--fork",
                "--mount-proc",
                "--kill-child",
                "sh",
                "-c",
                MACHINE.format(disk=disk),
            ]
            machine = subprocess.Popen(
                self._network.inside(region, alone), env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
            )
            self._undo.callback(machine.wait)
            self._undo.callback(machine.kill)
        file = yaml.safe_load((ROOT / "examples" / "own_machines.yaml").read_text())
        addresses = self._network.addresses
        file["provider"] |= {"head_ip": addresses[HEAD], "worker_ips": [addresses[WORKER]]}
        file["auth"] = {"ssh_user": "root", "ssh_private_key": str(home / "key")}
        (folder / "cluster.yaml").write_text(yaml.safe_dump(file))
        return self

    def __exit__(self, *_: object) -> None:
        self._undo.close()

    def ray(self, name: str, *arguments: str, seconds: float = 600) -> str:
        """What `ray NAME cluster.yaml …` prints on the laptop."""
        command = [
            sys.executable,
            "-m",
            "ray.scripts.scripts",
            name,
            str(self._folder / "cluster.yaml"),
            *arguments,
        ]
        environment = os.environ | {"HOME": str(self._folder / LAPTOP), "RAY_AUTH_MODE": "token"}
        done = subprocess.run(
            self._network.inside(LAPTOP, command), cwd=ROOT, env=environment, timeout=seconds,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout
        return done.stdout


@pytest.fixture
def machines() -> Iterator[Machines]:
    if os.geteuid() != 0 or not Path("/usr/sbin/sshd").exists():
        pytest.skip("machines of a network of its own take root, and sshd")
    folder = Path("/var/tmp") / f"raylite-machines-{os.getpid()}"
    folder.mkdir()
    try:
        distances = {(LAPTOP, HEAD): 0.01, (LAPTOP, WORKER): 0.05, (HEAD, WORKER): 0.05}
        with Network(distances) as network, Machines(folder, network) as made:
            yield made
    finally:
        shutil.rmtree(folder)


PROGRAM = """
import raylite
raylite.init()
shop = raylite.connect("shop", create=True)
shop.exec("CREATE TABLE t (n); INSERT INTO t VALUES (7)")
print("replicas in", *sorted(shop.info().replicas), "answer", shop.with_session().prepare("SELECT n FROM t").first("n"))
"""


@pytest.mark.timeout(1200)  # both machines install Ray
def test_ray_up_a_program_and_ray_down(machines: Machines) -> None:
    machines.ray("up", "--yes", "--no-config-cache")
    wait_until(lambda: machines.ray("exec", "ray list nodes").count("ALIVE") == 2, 300)
    machines.ray("exec", f"RAY_ADDRESS=127.0.0.1:6379 raylite up --cold {machines.shared_folder}")
    said = machines.ray("exec", f"RAY_ADDRESS=127.0.0.1:6379 python -c '{PROGRAM}'")
    assert "replicas in apac weur answer 7" in said
    machines.ray("down", "--yes")
