"""Makes every write below a directory fail for simulated processes, as after a remount as read-only."""

import contextlib
import errno
import os
import sys
from pathlib import Path

from tests.simulation.system.loop import running


def fail(*_):
    raise OSError(errno.EROFS, os.strerror(errno.EROFS))


def make_read_only(directory):
    """This cannot be undone, and lasts until the seed's process ends."""
    root = f"{directory}/"

    def audit(event, arguments):
        changes = event in ("os.mkdir", "os.rename", "os.remove") or (
            event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
        )
        if changes and str(arguments[0]).startswith(root) and running.get():
            fail()

    open_files = {}
    for name in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):
            found = os.fstat(int(name))
            open_files[int(name)] = found.st_dev, found.st_ino
    for path in Path(directory).rglob("*-wal"):  # SQLite's own calls raise no audit event
        found = path.stat()
        for descriptor, file in open_files.items():
            if file == (found.st_dev, found.st_ino):
                os.dup2(os.open(path, os.O_RDONLY), descriptor)
    sys.addaudithook(audit)
