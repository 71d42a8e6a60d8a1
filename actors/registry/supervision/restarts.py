"""Reports the restart of an actor to the log, and to the history that `raylite status` shows."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raylite.protocol.restarts import Restart, RestartCause
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import wall_seconds

_MAX_RESTART_DETAIL_CHARACTERS: Final = 2000
"""Maximum length of the detail in a restart's log message.

Ray's report of a memory shortage lists the node's largest processes, and can be several pages long.
"""

actor_restart_listeners: Final[set[Callable[[Restart], None]]] = set()
"""The callbacks that are called with each actor restart. They must not block.

On Ray, each process adds a callback that writes to the cluster's restart history.
"""


def report_actor_restart(actor: str, cause: RestartCause, detail: str = "") -> None:
    """Log that an actor's process is being replaced, and notify `actor_restart_listeners`. Never blocks."""
    text = f"{actor}: {cause}" + (f": {detail[:_MAX_RESTART_DETAIL_CHARACTERS]}" if detail else "")
    log.write_log_event(log.event_of(actor, "restart", text))
    for listener in actor_restart_listeners:
        listener(Restart(actor, cause, wall_seconds()))
