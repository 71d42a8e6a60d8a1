"""The server side of raylite: its Ray actors, and the replication, storage and SQLite code that they run."""

import sys

from raylite.policies.errors import Error

# Every use of raylite imports this package before a module that Windows lacks, such as `fcntl`.
if sys.platform == "win32":
    raise Error(
        "raylite does not run on Windows. Install it in WSL 2: https://learn.microsoft.com/windows/wsl/install"
    )
