"""Calls that only Linux has stay in `actors/kernel`, and Windows gets a clear message."""

from __future__ import annotations

import ast
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.source import FOLDERS

ROOT = Path(__file__).parents[2]
PORTABLE = ROOT / "tests" / "portable"
MISSING = runpy.run_path(str(PORTABLE / "site" / "sitecustomize.py"))["LINUX_ONLY"]
DIFFERENT = {
    "fcntl": "fcntl ioctl",
    "os": "fork fsync sendfile sysconf",
    "resource": "RLIMIT_AS RLIMIT_DATA RLIMIT_RSS getrusage",
    "select": "epoll poll",
    "socket": "MSG_NOSIGNAL TCP_KEEPCNT TCP_KEEPINTVL",
    "time": "CLOCK_MONOTONIC_RAW",
}
"""Names that behave differently on macOS, or that Ray and the standard library need on Linux."""
NAMES = {
    f"{module}.{name}" for table in (MISSING, DIFFERENT) for module in table for name in table[module].split()
}
MODULES = ("ctypes", "multiprocessing", "raylite.runtime.platform.kernel")
TEXT = re.compile(r"(?<![\w.])/(proc|sys|dev/shm)\b|libc\.so|^\0raylite")
SUSPECT = re.compile(
    "|".join([*(name.rpartition(".")[2] for name in (*NAMES, *MODULES)), "/proc|/sys|/shm|libc|0raylite"])
)


def unportable(source):
    """Return the calls, imports and paths in a module that would fail or behave differently on macOS."""
    found, aliases = set(), {}
    tree = list(ast.walk(ast.parse(source)))
    for node in tree:
        if isinstance(node, ast.Import):
            aliases |= {one.asname: one.name for one in node.names}
            found |= {one.name for one in node.names}
        elif isinstance(node, ast.ImportFrom):
            found |= {f"{node.module}.{one.name}" for one in node.names}
    for node in tree:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            found.add(f"{aliases.get(node.value.id, node.value.id)}.{node.attr}")
    texts = {one.value for one in tree if isinstance(one, ast.Constant) and isinstance(one.value, str)}
    names = {name for name in found if name in NAMES or name.startswith(MODULES)}
    return names | {text for text in texts if TEXT.search(text)}


@pytest.mark.slow
def test_only_the_machine_makes_calls_that_differ_on_macos():
    folders = (*FOLDERS, "src")
    paths = [path for folder in folders for path in (ROOT / folder).rglob("*.py") if path.resolve() == path]
    assert len(paths) > 300
    found = {}
    for path in paths:
        source = path.read_text()
        if path.parent.name != "kernel" and SUSPECT.search(source) and (names := unportable(source)):
            found[str(path.relative_to(ROOT))] = names
    assert "raylite.runtime.platform.kernel" in found.pop("runtime/platform/machine.py")
    for name in ("client", "server"):  # they run only if `Machine.supports_fork_server`
        del found[f"actors/cluster/fork_{name}.py"]
    assert found == {}, "move these calls behind runtime/platform/machine.py"


@pytest.mark.parametrize(
    "source",
    [
        "os.fsync(1)",
        "from os import posix_fadvise",
        "import time as clock; clock.CLOCK_BOOTTIME",
        "open(f'/proc/{pid}/stat')",
        "from ctypes import CDLL",
        "from raylite.runtime.platform.kernel import linux",
    ],
)
def test_search_finds(source):
    assert SUSPECT.search(source)
    assert unportable(source)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the emulation is for Linux")
def test_emulation_reaches_a_child_that_skips_site():
    child = """
import os, sys
sys.path = sys.argv[1:]
from raylite.runtime.platform import machine
print(machine._os_system_calls.__name__, hasattr(os, "fdatasync"), end=" ")
print(len(machine.current_machine.boot_id()), machine.current_machine.file_descriptor_limit() > 256)
try:
    exec("open('/proc/self/stat')", {"__name__": "raylite.example"})
except FileNotFoundError:
    print("no /proc")
"""
    parent = (
        f"import subprocess, sys; subprocess.run([sys.executable, '-I', '-S', '-c', {child!r}, *sys.path])"
    )
    done = subprocess.run(
        [PORTABLE / "run", sys.executable, "-c", parent], capture_output=True, text=True, check=True
    )
    assert (done.stdout, done.stderr) == (
        "raylite.runtime.platform.kernel.macos False 36 True\nno /proc\n",
        "",
    )


@pytest.mark.slow
def test_a_server_on_windows_gets_one_line_that_names_wsl():
    program = """
import sys, asyncio, click, msgspec, rich.console, shutil, sqlite3
sys.platform = "win32"
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "tty", "uvloop"]))
import raylite
from raylite.cli.main import main
main(["up"])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (3, "")
    assert re.fullmatch(r"MissingExtra: .* The server does not run on Windows\. In WSL 2.*\n", done.stderr)
