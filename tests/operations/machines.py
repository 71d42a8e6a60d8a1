"""Machines with their own network, process ids, host name, boot id and data disk, on a bridge without a route out."""

import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import uuid
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
from tests.operations.units import Service

WORKERS = ["w1", "w2", "w3", "w4"]
STORAGE = ["head", *WORKERS]
ADDRESS = {
    name: f"10.88.0.{number}"
    for number, name in enumerate([*STORAGE, "app", "lan", "lan-weur", "lan-apac"], 10)
}
"""`app` is a Ray node for the direct client. `lan` has the bridge, nginx, the bucket and the client by URL.

Only regions.py has the other two bridges.
"""
DISK_MEGABYTES = 800
"""After a drain a node has two followers. A full disk must regain 96 MiB beside their journals."""
_INIT = (
    'hostname "$1" && mount --bind "$2/boot_id" /proc/sys/kernel/random/boot_id && mount --bind "$2/hosts" /etc/hosts'
    " && echo up && while :; do sleep 3600 & wait; done"
)
_numbers = itertools.count()


def system(*command):
    subprocess.run(command, check=True, timeout=30)


class Process(subprocess.Popen):
    """An `nsenter`, whose child runs on a machine."""

    def __init__(self, command, environment, log):
        self.output, self.error_output = Path(f"{log}.out"), Path(f"{log}.err")
        with self.output.open("w") as out, self.error_output.open("w") as err:
            super().__init__(command, env=environment, stdin=subprocess.DEVNULL, stdout=out, stderr=err)

    def signal_inside(self, number, *, descendants=False):
        with suppress(psutil.NoSuchProcess):
            for one in psutil.Process(self.pid).children(descendants) if self.poll() is None else ():
                one.send_signal(number)
        if number == signal.SIGCONT:  # nsenter stops with its child
            self.send_signal(number)

    def prioritize_ray_agent(self):
        """Wait for the dashboard agent of this `ray start`, and raise its priority.

        The raylet exits unless the agent starts within 15 s, and all machines compete for the same CPUs.
        """
        while self.poll() is None:
            with suppress(psutil.NoSuchProcess):
                for one in psutil.Process(self.pid).children(recursive=True):
                    if any(
                        word.endswith(("dashboard/agent.py", "::DashboardAgent")) for word in one.cmdline()
                    ):
                        one.nice(-7)
                        return
            time.sleep(1)


class Machine:
    def __init__(self, name, root, logs, lan, cleanup: ExitStack, address=None, *, file_system="tmpfs"):
        self.name, self.address, self.folder = name, address or ADDRESS[name], root / name
        self.data, self.services, self.region = self.folder / "data", {}, None
        self._logs, self._lan, self.namespace = logs, lan, f"raylite-{root.name}-{name}"
        self._container, self._processes = None, []
        self.data.mkdir(parents=True)
        # With this file in its home directory, Ray asks no cloud's metadata service.
        (self.folder / "ray_bootstrap_config.yaml").write_text("{}")
        hosts = {"localhost": "127.0.0.1", **ADDRESS, name: self.address}
        (self.folder / "hosts").write_text("".join(f"{address} {host}\n" for host, address in hosts.items()))
        system("mount", "-t", "tmpfs", "-o", f"size={DISK_MEGABYTES}m,mode=700", "tmpfs", self.data)
        cleanup.callback(system, "umount", "-l", self.data)
        if file_system == "ext4":
            (self.data / "image").touch()
            system("mkfs.ext4", "-q", self.data / "image", f"{DISK_MEGABYTES}m")
            system("mount", "-o", "loop", self.data / "image", self.data)
            cleanup.callback(system, "umount", "-l", self.data)
            self.data.chmod(0o700)
        system("ip", "netns", "add", self.namespace)
        cleanup.callback(system, "ip", "netns", "delete", self.namespace)
        if lan is None:
            # Without a MAC address of its own, a bridge changes it when a machine is unplugged.
            self.ip("link add eth0 address 02:00:00:00:00:01 type bridge")
        else:
            lan.ip(f"link add {name} type veth peer name eth0 netns {self.namespace}")
        self.ip(f"addr add {self.address}/24 dev eth0")
        self.ip("link set eth0 up")
        self.ip("link set lo up")
        cleanup.callback(self._keep_logs)
        cleanup.callback(self.kill)

    def ip(self, command):
        system("ip", "-n", self.namespace, *command.split())

    def localize(self, text):
        """Replace the folders that a shipped file names with this machine's."""
        folders = {"/opt": sys.prefix, "/etc": str(self.folder), "/var/lib": str(self.folder)}
        return re.sub(r"(/opt|/etc|/var/lib)/raylite\b", lambda found: folders[found[1]], text)

    @property
    def is_on(self):
        return self._container is not None

    def boot(self, *units):
        (self.folder / "boot_id").write_text(f"{uuid.uuid4()}\n")
        command = ["ip", "netns", "exec", self.namespace, "unshare", "--pid", "--uts", "--mount-proc"]
        command += ["--kill-child", "bash", "-c", _INIT, "init", self.name, self.folder]
        self._container = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        assert self._container.stdout.readline() == b"up\n"
        (self._init,) = psutil.Process(self._container.pid).children()
        if self._lan is not None:
            self._lan.ip(f"link set dev {self.name} master eth0 up")
        pending = [*units]
        while pending:
            pending += self.start_service(pending.pop()).wanted

    def start_service(self, name):
        """Start a unit, but not those that it wants."""
        self.services[name] = Service(self, name)
        return self.services[name]

    def unplug(self):
        """Disconnect the machine, so that its peers get no TCP resets."""
        self._lan.ip(f"link set dev {self.name} nomaster")

    @contextmanager
    def dropping(self, *rules):
        """Drop the arriving packets that match one of these rules of nftables."""
        nft = "ip", "netns", "exec", self.namespace, "nft"
        system(*nft, "add table inet faults; add chain inet faults in { type filter hook input priority 0; }")
        try:
            system(*nft, "; ".join(f"add rule inet faults in iifname eth0 {one} drop" for one in rules))
            yield
        finally:
            system(*nft, "delete table inet faults")

    @contextmanager
    def read_only_disk(self):
        """Needs ext4, where writes to open files fail too."""
        try:
            subprocess.run(["chattr", "-Rf", "+i", self.data], check=False)  # files come and go meanwhile
            assert not os.access(self.data, os.W_OK)
            yield
        finally:
            subprocess.run(["chattr", "-Rf", "-i", self.data], check=False)

    def kill(self):
        """End every process at once."""
        while self.services:
            self.services.popitem()[1].cancel_restart()
        if self.is_on:
            with suppress(psutil.NoSuchProcess):
                self._init.kill()
            while self._processes:
                process = self._processes.pop()
                process.send_signal(signal.SIGCONT)
                process.wait(60)
            self._container.communicate(timeout=60)
            self._container = None

    def cut_power(self):
        self.unplug()
        self.kill()

    def shut_down(self):
        for service in reversed(self.services.values()):
            service.stop()
        self.kill()
        self.unplug()

    def spawn(self, label, command, environment=None):
        basics = {
            "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}",
            "HOME": str(self.folder),
            "LANG": "C.UTF-8",
        }
        process = Process(
            ["nsenter", "-t", str(self._init.pid), "-m", "-u", "-n", "-p", *command],
            basics | (environment or {}),
            self._logs / f"{next(_numbers):04}-{time.strftime('%H%M%S')}-{self.name}-{label}",
        )
        self._processes.append(process)
        return process

    def run(self, *command, environment=None, check=True):
        """Return a command's exit status and output."""
        process = self.spawn(Path(command[0]).name, command, environment)
        status, output = process.wait(360), process.output.read_text()
        assert status == 0 or not check, output + process.error_output.read_text()
        return status, output

    def erase_disk(self):
        self._keep_logs()
        for path in self.data.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def fill_disk(self):
        with open(self.data / "ballast", "ab", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 20))

    def free_disk(self):
        (self.data / "ballast").unlink()

    def _keep_logs(self):
        # The link may be valid only on the machine.
        session = (self.folder / "ray/session_latest").resolve().name
        for kind, folder in ("raylite", self.data / "logs"), ("ray", self.folder / "ray" / session / "logs"):
            if folder.exists():
                shutil.copytree(folder, self._logs / f"{next(_numbers):04}-{self.name}-{kind}-logs")
