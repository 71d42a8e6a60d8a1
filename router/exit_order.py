"""Keeps the process connected while the program's own `atexit` handlers run.

`atexit` runs the newest handler first, and raylite imports Ray on first use. Ray's handler would therefore disconnect
before a handler that the program registered between `import raylite` and that use. This module is imported with
`raylite`, and runs the handlers of the later imports at that position.
"""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable
from contextlib import ExitStack

_exit_handlers = ExitStack()
_ray_exit_handler = ExitStack()
_was_ray_imported_before_raylite = "ray" in sys.modules
atexit.register(_ray_exit_handler.close)
atexit.register(_exit_handlers.close)


def register_exit_handler(handler: Callable[[], object]) -> None:
    """Register an `atexit` handler that runs while the process is still connected to Ray.

    It runs after the handlers that the program registered since `import raylite`, and before Ray's handler.
    """
    _exit_handlers.callback(handler)


def postpone_ray_shutdown() -> None:
    """Make Ray's exit handler run after the handlers that the program registered since `import raylite`.

    Do nothing if Ray was imported before raylite, because the handlers are then in that order already.
    """
    if not _was_ray_imported_before_raylite:
        shutdown = sys.modules["ray"].shutdown
        atexit.unregister(shutdown)
        _ray_exit_handler.pop_all()
        _ray_exit_handler.callback(shutdown, _exiting_interpreter=True)
