"""The Ray clusters of this machine: the default one, which a bare `ray.init()` joins, and the owner of a directory."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from raylite.actors.cluster import ray_node, ray_private
from raylite.actors.startup.data_directory import DataDirectory
from raylite.protocol.errors import Unreachable

_GRACE_SECONDS = 2.0
"""The time for the embedded node of a program that was just killed to follow it."""


def is_listening(address: str) -> bool:
    """Return whether something accepts connections at "host:port". Return False for any other form, such as "auto"."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal():
        return False
    try:
        with socket.create_connection((host, int(port)), timeout=1.0):
            return True
    except (OSError, ValueError, OverflowError):
        return False


def _raylets() -> Iterator[tuple[psutil.Process, str]]:
    """Yield each raylet with the address of its cluster."""
    for process in psutil.process_iter(["cmdline"]):
        program, *arguments = process.info["cmdline"] or [""]
        if Path(program).name == "raylet":
            for name, _, value in (one.partition("=") for one in arguments):
                if name == "--gcs-address":
                    yield process, value


def _recorded_default() -> str:
    try:
        return ray_private.default_address_file().read_text().strip()
    except (OSError, ValueError):
        return ""


def default_address() -> str:
    """Return the address of the default cluster, or "" if there is none or it has stopped."""
    address = _recorded_default()
    is_running = address and (is_listening(address) or any(address == one for _, one in _raylets()))
    return address if is_running else ""


def make_default(address: str) -> None:
    """Make a cluster the default, as `ray start` does, unless another running cluster is."""
    if default_address():
        return
    file = ray_private.default_address_file()
    with suppress(OSError):  # the folder belongs to another user; `ray.init("auto")` still finds the cluster
        with suppress(FileExistsError):
            file.parent.mkdir(parents=True)
            file.parent.chmod(0o777)  # as Ray does, because all users' clusters share it
        file.unlink(missing_ok=True)
        with file.open("x") as opened:
            opened.write(address)


def withdraw_default(address: str) -> None:
    """Undo `make_default`, unless another cluster has become the default since."""
    if _recorded_default() == address:
        with suppress(OSError):
            ray_private.default_address_file().unlink()


def check_no_other_cluster_uses(directory: DataDirectory, own_address: str = "") -> None:
    """Raise `Unreachable`, with the address to join, if a running cluster has the directory's journals open."""
    if directory.are_journals_unlocked(_GRACE_SECONDS):
        return
    journals = tuple(os.path.realpath(one.path) + os.sep for one in directory.read_contents().journals)
    for raylet, given in _raylets():
        address = ray_node.zero_pad_loopback_ip(given)
        if address != own_address and _has_open_file(raylet, journals) and is_listening(address):
            raise Unreachable(
                str(directory.path),
                f"raylite is already running on this data directory, in another Ray cluster at {address}",
                f'Join that cluster with ray.init("{address}") or RAY_ADDRESS={address}, '
                "or use another data directory.",
            )


def _has_open_file(raylet: psutil.Process, folders: tuple[str, ...]) -> bool:
    with suppress(psutil.Error):
        for worker in raylet.children(recursive=True):
            with suppress(psutil.Error):
                if any(one.path.startswith(folders) for one in worker.open_files()):
                    return True
    return False
