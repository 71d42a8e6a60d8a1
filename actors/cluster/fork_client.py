"""The two commands through which a raylet uses `fork_server.py`. Each falls back to the command that it wraps.

`python -S fork_client.py raylet SOCKET COMMAND...` starts the server, and then becomes the raylet.
`python -S fork_client.py worker SOCKET COMMAND...` asks the server for a worker.

This file runs for every worker, so it imports as little as it can.
"""

import contextlib
import marshal
import os
import signal
import socket
import struct
import sys

_SERVER_TIMEOUT_SECONDS = 60
_PEER_CREDENTIALS = struct.Struct("iII")
_EMPTY_RUNTIME_ENV = "--serialized-runtime-env-context={}"


def start_server(path: str) -> None:
    """Start the fork server as a child process, on a socket that only this user can connect to."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        os.chmod(path, 0o600)
        listener.listen()
        listener.set_inheritable(True)
        environment = dict(os.environ)
        if environment.get("RAY_LD_PRELOAD_ON_WORKERS") == "0":  # jemalloc is for the raylet alone
            environment.pop("LD_PRELOAD", None)
        script = os.path.join(os.path.dirname(__file__), "fork_server.py")
        command = [sys.executable, "-P", script, str(listener.fileno()), str(os.getpid()), path]
        log = os.path.join(os.path.dirname(path), os.pardir, "logs", "fork_server.err")
        redirect = (
            os.POSIX_SPAWN_OPEN,
            2,
            log,
            os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW,
            0o600,
        )
        os.posix_spawn(sys.executable, command, environment, file_actions=[redirect])


def plain_worker_arguments(command: list[str]) -> list[str] | None:
    """Return a worker's `sys.argv`, or None if it needs its own interpreter, as with a `runtime_env`."""
    arguments = [one for one in command[2:] if one not in (_EMPTY_RUNTIME_ENV, "--language=PYTHON")]
    is_special = any(one.startswith(("--serialized-runtime-env", "--worker-type")) for one in arguments)
    return arguments if arguments[0].endswith("default_worker.py") and not is_special else None


def request_worker(path: str, arguments: list[str]) -> bool:
    """Have the server fork a worker. Return whether it did."""
    with socket.socket(socket.AF_UNIX) as server:
        server.settimeout(_SERVER_TIMEOUT_SECONDS)
        server.connect(path)
        # Any user can write to Ray's socket directory, and the environment holds Ray's token.
        credentials = server.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
        if _PEER_CREDENTIALS.unpack(credentials)[1] != os.geteuid():
            return False
        server.sendall(marshal.dumps((os.getpid(), arguments, dict(os.environ))))
        server.shutdown(socket.SHUT_WR)
        if not server.recv(1):
            return False
        # Until the worker has registered, the raylet would take this process's exit for a failed start.
        with contextlib.suppress(OSError):
            server.recv(1)
        return True


def main() -> None:
    """Run the command that the first argument names."""
    role, path, *command = sys.argv[1:]
    with contextlib.suppress(OSError):
        if role == "raylet":
            start_server(path)
        elif (arguments := plain_worker_arguments(command)) and request_worker(path, arguments):
            return
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, which the command would inherit
        signal.signal(number, signal.SIG_DFL)
    os.execv(command[0], command)


if __name__ == "__main__":
    main()
