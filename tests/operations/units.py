"""Reads the shipped systemd units, and runs their commands by systemd's rules.

Users, resource limits and the order of units are not imitated. A unit therefore starts at the earliest possible time.
"""

import re
import shlex
import signal
import subprocess
import threading
from collections import defaultdict
from pathlib import Path

PRODUCTION = Path(__file__).parents[2] / "examples/production"


def read_directives(text):
    """Return the values of each key in a unit or an environment file."""
    found = defaultdict(list)
    for key, value in re.findall(r"^(\w+)=(.*)$", re.sub(r"\\\n\s*", "", text), re.MULTILINE):
        found[key].append(value)
    return found


def read_environment(text):
    return {name: values[-1].strip('"') for name, values in read_directives(text).items()}


def expand(command, environment):
    """Return a command's arguments. `$NAME` stands for any number of them, and `${NAME}` for a part of one."""
    arguments = []
    for word in shlex.split(command):
        if re.fullmatch(r"\$\w+", word):
            arguments += shlex.split(environment[word[1:]])
        else:
            arguments.append(re.sub(r"\$\{(\w+)\}", lambda found: environment[found[1]], word))
    return arguments


class Service:
    """A unit that runs on a machine, until it has succeeded or is stopped."""

    def __init__(self, machine, name):
        self._machine, self._name = machine, name
        self._unit = unit = read_directives(machine.localize((PRODUCTION / name).read_text()))
        self.wanted = [one for line in unit["Wants"] for one in line.split() if one.endswith(".service")]
        self._environment = dict(
            one.split("=", 1) for line in unit["Environment"] for one in shlex.split(line)
        )
        for path in unit["EnvironmentFile"]:
            self._environment |= read_environment(Path(path).read_text())
        for folder in (one for line in unit["StateDirectory"] for one in line.split()):
            Path(machine.localize(f"/var/lib/{folder}")).mkdir(exist_ok=True)
        self.has_succeeded, self._process, self.starts = False, None, 0
        self._stopping, self._lock = threading.Event(), threading.Lock()
        threading.Thread(target=self._supervise, daemon=True).start()

    def _supervise(self):
        while True:
            self.starts += 1
            self.has_succeeded = all(map(self._run, self._unit["ExecStart"]))
            restarts = {"always"} if self.has_succeeded else {"always", "on-failure"}
            if restarts.isdisjoint(self._unit["Restart"]) or self._stopping.wait(
                float(*self._unit["RestartSec"])
            ):
                return

    def _run(self, command):
        with self._lock:
            if self._stopping.is_set():
                return False
            self._process = self._machine.spawn(
                self._name, expand(command, self._environment), self._environment
            )
        if "/ray start " in command:
            self._process.prioritize_ray_agent()
        return self._process.wait() == 0

    def cancel_restart(self):
        with self._lock:
            self._stopping.set()

    def stop(self):
        """Send SIGTERM as `KillMode` says, and fail if systemd would have to kill the main process."""
        self.cancel_restart()
        if self._process is not None:
            self._process.signal_inside(signal.SIGTERM, descendants=self._unit["KillMode"] != ["mixed"])
            try:
                self._process.wait(float(*self._unit["TimeoutStopSec"] or [90]))
            except subprocess.TimeoutExpired:
                raise AssertionError(f"{self._name} did not stop in time on {self._machine.name}") from None
