"""`raylite.local`: a complete system inside this process, without Ray."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from tempfile import mkdtemp
from typing import Self

from raylite.client.lifecycle import (
    clean_up_after_ray_shutdown,
    register_shutdown_at_exit,
    setting_overrides,
    shutdown,
)
from raylite.client.process import process
from raylite.protocol.config import Config, check_settings_match_running_config
from raylite.protocol.errors import NotAllowed
from raylite.router import backends
from raylite.router.background import background
from raylite.router.transport.caller import USED_AFTER_FORK_ERROR_ARGS
from raylite.runtime.platform.green_threads import refuse_greenlets
from raylite.runtime.platform.paths import data_directory
from raylite.runtime.ports.client import LocalBackend


class Running:
    """A system that `raylite.local` started in this process.

    As a context manager, it stops the system on exit, unless an earlier call of `raylite.local` started the system.
    """

    def __init__(self, system: LocalBackend, *, is_new: bool = True) -> None:
        self._backend = system
        self._stops_system_on_exit = is_new

    def __repr__(self) -> str:
        state = "running" if self.lives else "stopped"
        return f"<local raylite system in {self._backend.data_directory}, {state}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._stops_system_on_exit:
            self.end()

    @property
    def lives(self) -> bool:
        """Whether the system is still running."""
        return process.in_process_backend is self._backend

    def end(self) -> None:
        """Stop the system, as `raylite.shutdown` does. Do nothing if the system has already stopped."""
        if self.lives:
            shutdown()


def local(
    data_dir: str | os.PathLike[str] | None = None,
    *,
    settings: Mapping[str, float | str] | Config | None = None,
    placement: str | None = None,
) -> Running:
    """Start a complete raylite system inside this process, without Ray, for tests, notebooks and scripts.

    Later calls to `connect` use this system. All followers share one disk, so the data does not survive the loss of
    that disk.

    If the system is already running with the same `data_dir`, the call returns it with its data. A notebook cell can
    therefore run more than once.

    Args:
        data_dir: The directory in which to store the data permanently. `raylite up --data` can open this directory
            later. The default is a temporary directory that is deleted when the system stops.
        settings: Timeouts and limits. See `init`.
        placement: Where databases run. See `init`.

    Returns:
        A context manager that stops the system on exit. `shutdown` also stops the system, and so does the exit
        of the process, after all non-daemon threads have ended.

    Raises:
        NotAllowed: This process is connected to another system, or was forked from a connected process. Or `settings`
            or `placement` differs from the settings of the running system.
        ParameterError: `settings` or `placement` is invalid.

    Example:
        ```python
        with raylite.local():
            db = raylite.connect("notes", create=True)
            assert db.prepare("SELECT 1 + 1 AS n").first("n") == 2
        ```
    """
    if process.is_forked:
        raise NotAllowed(*USED_AFTER_FORK_ERROR_ARGS)
    refuse_greenlets("calling `raylite.local()`")
    overrides = setting_overrides(settings, placement)
    with process.connect_disconnect_lock, ExitStack() as undo:
        clean_up_after_ray_shutdown()
        if process.settings is not None:
            wanted = process.temporary_data_dir if data_dir is None else data_directory(data_dir)
            if process.in_process_backend is None or process.in_process_backend.data_directory != wanted:
                raise NotAllowed(
                    "calling `raylite.local()` in a process that is connected to another raylite system",
                    "Call `raylite.shutdown()` first.",
                )
            check_settings_match_running_config(overrides, process.settings.config)
            return Running(process.in_process_backend, is_new=False)
        undo.callback(shutdown)
        if data_dir is None:
            # No finalizer, which a fork would run.
            process.temporary_data_dir = Path(mkdtemp(prefix="raylite-"))
        path = process.temporary_data_dir or data_directory(data_dir)
        process.pid_that_joined_system = os.getpid()
        process.backend = process.in_process_backend = backends.create_local_backend(path, background.run)
        process.settings = process.in_process_backend.start(overrides)
        undo.pop_all()
    register_shutdown_at_exit()
    return Running(process.in_process_backend)
