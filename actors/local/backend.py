"""The client's backend for a system inside its own process."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import Any

import msgspec

from raylite.actors.local.system import LocalSystem
from raylite.protocol import limits
from raylite.protocol.system import Settings
from raylite.runtime.ports.peers import PeerActorClient


class InProcessBackend:
    """The client's backend for `raylite.local()`, whose actors run in this process. Implements `LocalBackend`.

    The argument `run` runs a coroutine on the actors' event loop, and waits for it with a timeout.
    """

    is_connected = True

    def __init__(self, path: Path, run: Callable[[Coroutine[Any, Any, Any], float], Any]) -> None:
        self.data_directory = path
        self._run_coroutine = run
        self.local_system = LocalSystem(path)
        self.actor_client = PeerActorClient(self.local_system.call_top_level_actor)

    def start(self, overrides: Mapping[str, Any]) -> Settings:
        """Start the system, and return the settings for its clients."""
        settings: Settings = self._run_coroutine(
            self.local_system.start(overrides), limits.ACTOR_START_TIMEOUT_SECONDS
        )
        # A directory that does not exist makes clients query the replicas instead of reading their files.
        return msgspec.structs.replace(settings, data_dir=str(self.data_directory / "elsewhere"))

    def flush_to_cold_storage(self) -> str:
        """Do nothing. Pending writes stay in the data directory, and the next start uploads them to cold storage."""
        return ""

    def close(self) -> None:
        """Stop all actors, and unlock the data directory."""
        self._run_coroutine(self.local_system.stop(), limits.ACTOR_START_TIMEOUT_SECONDS)
