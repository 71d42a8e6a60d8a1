"""Ray's handles of the actors that this process has called."""

from __future__ import annotations

from typing import Any, Final

import ray as _ray

from raylite.actors.cluster import ray_private

ray: Any = _ray  # Ray leaves parts of its API untyped

_MAX_CACHED_ACTOR_HANDLES: Final = 1024
"""Maximum number of cached handles. Only actors with their own process have one, so few systems reach it."""


class ActorHandleCache:
    """Caches actor handles, because `ray.get_actor` may block, needs a thread and takes a third of a call's CPU time.

    A handle is returned only while Ray, which tells this process of every change, regards its actor as alive. A call
    therefore never goes to an actor that is known to have been replaced. Any thread may use the cache.
    """

    def __init__(self) -> None:
        self._handles: dict[str, Any] = {}

    def get(self, actor: str) -> Any:
        """Return the handle of a live actor, or None if the actor must be looked up. Never blocks."""
        handle = self._handles.get(actor)
        if handle is None or not ray.is_initialized():
            return None
        return handle if ray_private.is_known_alive(handle) else None

    def put(self, actor: str, handle: Any) -> None:
        if len(self._handles) >= _MAX_CACHED_ACTOR_HANDLES:
            self._handles.clear()
        self._handles[actor] = handle


actor_handle_cache: Final = ActorHandleCache()
"""This process's cache of Ray actor handles."""
