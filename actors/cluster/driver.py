"""Calls `ray.init` on behalf of a user's program or of a raylite command (docs/guides/ray.md).

Every command imports this module, so it imports Ray only when it is used.
"""

from __future__ import annotations

import functools
import importlib
import logging
import sys
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from raylite.actors.cluster import ray_private
from raylite.protocol.system import RAY_NAMESPACE

_OPTIONS_THAT_APPLY_LATER: Final = frozenset(
    ("configure_logging", "logging_level", "logging_format", "ignore_reinit_error")
)
_commands: Final[list[str]] = []


@contextmanager
def as_command(name: str) -> Generator[None]:
    """Inside the block, join Ray as the job `name`, and print no output of workers.

    Ray would show the whole command line among its jobs, including SQL and tokens.
    """
    _commands.append(name)
    try:
        yield
    finally:
        _commands.pop()


def show_progress(text: str) -> None:
    """Print a line if a user's program runs at a terminal. Commands have their own display."""
    if not _commands and sys.stderr is not None and sys.stderr.isatty():
        print(text, file=sys.stderr, flush=True)


def init(address: str, options: dict[str, Any]) -> None:
    """Call `ray.init` without its greeting, and keep the program's logging as it is."""
    ray: Any = importlib.import_module("ray")
    with ExitStack() as stack:
        stack.enter_context(ray_private.hide_init_messages())
        if _commands:
            stack.enter_context(ray_private.override_job_entrypoint(_commands[-1]))
            job = ray.job_config.JobConfig(metadata={"job_name": _commands[-1]})
            options = options | {"job_config": job, "log_to_driver": False, "configure_logging": False}
        ray.init(
            address=address, namespace=RAY_NAMESPACE, logging_level=logging.getLogger("ray").level, **options
        )


@contextmanager
def accept_later_init(
    is_connected_to: Callable[[str | None], bool], on_accepted: Callable[[], None]
) -> Generator[None]:
    """Inside the block, let the program's first `ray.init` return the connection that raylite has opened.

    Ray would reject that call as the second one. An option that can no longer take effect still raises RuntimeError.
    """
    ray: Any = importlib.import_module("ray")
    original = ray.init
    session = ray.get_runtime_context().get_session_name() if ray.is_initialized() else None

    def restore() -> None:
        if ray.init is later_init:
            ray.init = original

    @functools.wraps(original)
    def later_init(address: str | None = None, **options: Any) -> Any:
        is_same = ray.is_initialized() and ray.get_runtime_context().get_session_name() == session
        if not is_same or options.get("ignore_reinit_error"):
            return original(address, **options)
        in_effect = {"namespace": RAY_NAMESPACE, "log_to_driver": True}
        too_late = [
            name
            for name, value in options.items()
            if name not in _OPTIONS_THAT_APPLY_LATER and value not in (None, in_effect.get(name))
        ]
        if too_late or not is_connected_to(address):
            action = f"apply {', '.join(too_late)}" if too_late else "choose another cluster"
            raise RuntimeError(
                f"ray.init() cannot {action}, because raylite has already connected this process to Ray. "
                "Call ray.init() before raylite.connect() or raylite.init()."
            )
        with ray_private.hide_init_messages():
            context = original("local", **options | {"ignore_reinit_error": True})
        restore()
        on_accepted()
        return context

    ray.init = later_init
    try:
        yield
    finally:
        restore()
