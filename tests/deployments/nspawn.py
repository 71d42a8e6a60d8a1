"""Containers that boot systemd under systemd-nspawn, each in the network namespace of a `Machine`."""

import itertools
import os
import signal
import subprocess
import threading
import time
import uuid
from contextlib import suppress
from pathlib import Path

import psutil
from tests.operations.machines import Process, system
from tests.support.waiting import wait_until

_ROOT_SHELL = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LANG": "C.UTF-8"}
_REBOOT_STATUS = 133
_numbers = itertools.count()


def _own_cgroups():
    """Return this process's cgroups in the hierarchies that systemd manages: one, or two on a hybrid host."""
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    return [
        Path(one.mountpoint + paths["" if one.fstype == "cgroup2" else "name=systemd"])
        for one in psutil.disk_partitions(all=True)
        if one.mountpoint.startswith("/sys/fs/cgroup")
        and (one.fstype == "cgroup2" or "name=systemd" in one.opts)
    ]


def _remove_cgroup(path):
    for folder, _, _ in os.walk(path, topdown=False):
        os.rmdir(folder)


class Container:
    """A machine whose disk is an overlay on `layers`, of which the first is the topmost."""

    def __init__(self, machine, layers, logs, cleanup):
        self.machine, self.name, self._logs, self._nspawn = machine, machine.name, logs, None
        self.root, changes, work = (machine.folder / name for name in ("root", "changes", "work"))
        self.layers = [changes, *layers]
        for folder in self.root, changes, work:
            folder.mkdir()
        options = f"lowerdir={':'.join(map(str, layers))},upperdir={changes},workdir={work}"
        system("mount", "-t", "overlay", "-o", options, "overlay", self.root)
        cleanup.callback(system, "umount", "-l", self.root)
        self._cgroups = [one / machine.namespace for one in _own_cgroups()]
        cleanup.callback(self._keep_logs)
        cleanup.callback(self.kill)
        self.write("/etc/machine-id", f"{uuid.uuid4().hex}\n")
        self.write("/etc/hostname", f"{self.name}\n")
        self.write(
            "/etc/hosts", f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n"
        )  # as Debian's installer does
        self.write("/etc/resolv.conf", "")

    def path(self, name):
        return self.root / name.lstrip("/")

    def write(self, name, text):
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).write_text(text)

    def _log(self, label):
        return self._logs / f"{time.strftime('%H%M%S')}-{next(_numbers):04}-{self.name}-{label}"

    def boot(self):
        """Start systemd, and wait until it has started the enabled units."""
        for one in self._cgroups:
            one.mkdir()
        enter = "".join(f"echo $$ > '{one}/cgroup.procs' && " for one in self._cgroups)
        name = self.machine.namespace.replace("_", "x")  # must be a host name
        command = [
            "systemd-nspawn", "--boot", f"--directory={self.root}", f"--machine={name}",
            f"--network-namespace-path=/run/netns/{self.machine.namespace}", "--register=no", "--keep-unit",
            "--settings=no", "--resolv-conf=off", "--timezone=off", "--link-journal=no", "--console=read-only",
        ]  # fmt: skip
        # Of /proc/sys, only the settings of the container's own network namespace are writable.
        environment = _ROOT_SHELL | {"SYSTEMD_NSPAWN_API_VFS_WRITABLE": "network"}
        self._nspawn = Process(
            ["sh", "-c", f'{enter}exec "$@"', "sh", *command], environment, self._log("console")
        )
        self._init = wait_until(self._find_init, 60, what=f"systemd on {self.name}")
        threading.Thread(target=self._nspawn.prioritize_ray_agent, daemon=True).start()
        wait_until(
            lambda: self.run("systemctl is-system-running", check=False).strip() in ("running", "degraded"),
            180,
            what=f"the boot of {self.name}",
        )

    def _find_init(self):
        assert self._nspawn.poll() is None, self._nspawn.error_output.read_text()
        with suppress(psutil.NoSuchProcess):
            return next(
                (one for one in psutil.Process(self._nspawn.pid).children() if one.name() == "systemd"), None
            )

    def run(self, script, *, check=True, seconds=360):
        """Run a script in root's shell, and return its output."""
        assert self._init.is_running(), f"{self.name} is off"
        command = [
            "nsenter",
            "--target",
            str(self._init.pid),
            "--all",
            "--root",
            "--wd",
            "bash",
            "-ec",
            script,
        ]
        process = Process(command, _ROOT_SHELL, self._log("shell"))
        try:
            status = process.wait(seconds)
        except subprocess.TimeoutExpired:
            process.signal_inside(signal.SIGKILL, descendants=True)
            status = process.wait(60)
        output = process.output.read_text()
        assert status == 0 or not check, f"{self.name}: {script}\n{output}{process.error_output.read_text()}"
        return output

    def journal(self, *options):
        """Read the journal from the disk, so that the container may be off."""
        command = ["journalctl", f"--directory={self.path('/var/log/journal')}", "--no-pager", *options]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout

    def shut_down_for_reboot(self):
        """Run `systemctl reboot`, and wait until the machine is down. `boot` completes the reboot."""
        self.run("systemctl reboot", check=False)  # the shutdown can end the shell
        assert self._nspawn.wait(180) == _REBOOT_STATUS
        self.kill()

    def kill(self):
        """End every process at once."""
        if self._nspawn is not None:
            self._nspawn.signal_inside(signal.SIGKILL)
            self._nspawn.wait(60)
            self._nspawn = None
        for one in self._cgroups:
            _remove_cgroup(one)

    def _keep_logs(self):
        self._log("journal").write_text(self.journal())
        for folder in (
            self.root.glob("var/lib/raylite/*/logs"),
            self.root.glob("var/lib/raylite/ray/session_2*/logs"),
        ):
            for one in folder:
                system("cp", "-r", one, self._log(f"{one.parent.name}-logs"))
