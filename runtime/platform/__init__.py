"""Operating system services for every process: clocks, threads, randomness, system calls and the log."""

import sys

from raylite.protocol.errors import Error

# Every use of raylite imports this package before a module that Windows lacks, such as `fcntl`.
if sys.platform == "win32":
    raise Error(
        "raylite does not run on Windows. Install it in WSL 2: https://learn.microsoft.com/windows/wsl/install"
    )
