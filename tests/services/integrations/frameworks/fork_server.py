"""Runs commands in new processes, without the second that each would spend on importing the frameworks."""

import gc
import json
import os
import runpy
import subprocess
import sys
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path

PRELOADED = (
    "alembic.config",
    "sqlalchemy.dialects.sqlite",
    "sqlalchemy.ext.asyncio",
    "django.core.management.commands.migrate",
    "django.db.backends.sqlite3.base",
    "raylite.cli.migrations.report",
    "raylite.integrations.dbapi.sqlalchemy_dialect",
    "raylite.client.by_name",
    "raylite.client.by_url",
    "raylite.router.remote.http",
)


@contextmanager
def forking():
    """Yield a function that is like `python -m MODULE ARGUMENTS`."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-P", __file__], **pipes) as server:

        def run(folder, variables, *command):
            print(json.dumps([str(folder), variables, command]), file=server.stdin, flush=True)
            status = int(server.stdout.readline())
            return subprocess.CompletedProcess(
                command, status, (folder / "1.txt").read_text(), (folder / "2.txt").read_text()
            )

        try:
            yield run
        finally:
            server.kill()


def serve():
    for name in PRELOADED:
        import_module(name)
    gc.freeze()  # a collection in a child would copy every page
    for line in sys.stdin:
        if child := os.fork():
            print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
            continue
        folder, variables, sys.argv = json.loads(line)
        os.chdir(folder)
        os.environ.update(variables)
        for descriptor in (1, 2):
            with Path(f"{descriptor}.txt").open("w") as file:
                os.dup2(file.fileno(), descriptor)
        sys.path.insert(0, folder)
        status = 0
        try:
            runpy.run_module(sys.argv[0], run_name="__main__")
        except SystemExit as end:
            status = end.code or 0
        except Exception:  # noqa: BLE001 - as the interpreter does
            sys.excepthook(*sys.exc_info())
            status = 1
        sys.stdout.flush()
        os._exit(status)  # the interpreter's clean-up would take longer than the command


if __name__ == "__main__":
    serve()
