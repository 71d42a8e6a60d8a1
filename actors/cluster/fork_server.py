"""Starts a Linux node's Ray workers by forking a process that has already imported Ray.

A forked worker starts several times faster, and shares the memory of the imported modules. The server is a child of
the raylet, and exits with it. The raylet's worker command is `fork_client.py`, which falls back to Ray's own command
if the server is gone.

Usage: `python fork_server.py LISTENING_DESCRIPTOR RAYLET_PID SOCKET_PATH`. The path identifies the node in `ps`.
"""

from __future__ import annotations

import gc
import importlib
import marshal
import multiprocessing
import os
import signal
import socket
import sys
from pathlib import Path
from typing import Final

_PRELOADED_MODULES: Final = ("raylite.actors.cluster.ray_calls", "raylite.actors.follower.follower")
"""The code that all of raylite's actors need.

All workers share what these modules create at import, so they must draw no secret and start no thread. That rules out
the SQLite engine, the client and NumPy.
"""
_AUTH_KEY_BYTES: Final = 32


def preload() -> None:
    """Import the modules that the workers share."""
    gc.disable()
    importlib.import_module("ray")  # first, as in any other worker; see `exit_order`
    for name in _PRELOADED_MODULES:
        importlib.import_module(name)
    gc.freeze()  # a collection would write to the shared pages
    gc.enable()


def fork_for_each_client(listener: socket.socket) -> socket.socket:
    """Accept connections for ever. Return only in a forked child, with the connection that it is to serve."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the workers
    while True:
        client, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            return client
        client.close()


def take_over_from_client(client: socket.socket) -> None:
    """Give this forked process the arguments, environment and priority that the raylet gave to the client."""
    with client.makefile("rb") as request:
        pid, sys.argv, environment = marshal.loads(request.read())
    os.environ.clear()
    os.environ.update(environment)
    if os.getpgid(pid) == pid:  # the raylet kills a worker's children through its process group
        os.setpgid(0, 0)
    Path("/proc/self/oom_score_adj").write_bytes(Path(f"/proc/{pid}/oom_score_adj").read_bytes())
    multiprocessing.current_process().authkey = os.urandom(_AUTH_KEY_BYTES)
    client.sendall(b".")


def main() -> None:
    """Run the server, and a Ray worker in each of its children."""
    listener = socket.socket(fileno=int(sys.argv[1]))
    preload()
    from raylite.actors.cluster import ray_private  # noqa: PLC0415 - Ray must be imported first

    ray_private.exit_with_parent()
    if os.getppid() != int(sys.argv[2]):
        return
    register_worker = ray_private.load_worker_entry_point()
    if len(os.listdir("/proc/self/task")) > 1:
        sys.exit("An import has started a thread, so Ray's workers start without the fork server.")
    with fork_for_each_client(listener) as client:
        take_over_from_client(client)
        run_worker = register_worker()
    run_worker()


if __name__ == "__main__":
    main()
