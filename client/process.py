"""The state of this process's connection to a system."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from raylite.client.runtime import Runtime
from raylite.protocol import limits
from raylite.protocol.regions import RegionSpec
from raylite.protocol.system import Settings
from raylite.router import backends
from raylite.runtime.ports.client import DEFAULT_RAY_NODE, ClusterBackend, LocalBackend, RayNodeOptions
from raylite.runtime.ports.peers import PeerActorClient


@dataclass(frozen=True)
class InitOptions:
    """The arguments that were passed to `raylite.init`."""

    ray_address: str | None = None
    data_dir: Path | None = None
    regions: RegionSpec | None = None
    simulates_wan_latency: bool = False
    cold_storage_location: str = ""
    hibernate_after_idle_seconds: float = limits.HIBERNATE_SECONDS
    history_retention_days: float = 0
    setting_overrides: Mapping[str, Any] = field(default_factory=dict)
    ray_node: RayNodeOptions = DEFAULT_RAY_NODE


class ClientProcessState:
    """The state of this process's connection to a raylite system.

    Attributes:
        pid_that_joined_system: The id of the process that connected, or 0 after `shutdown`.
        pid_that_connected_to_ray: The id of the process that has connected to Ray, even if it has disconnected since,
            or 0.
        init_options: The arguments of the `init` call that connected.
        was_ended_by_ray_shutdown: Whether `ray.shutdown()` ended an earlier connection, and `shutdown` was not called
            since.
        connect_disconnect_lock: Held while the process connects or disconnects.
        settings: The system's settings, or None if the process is not connected.
        backend: The connection to the system. It is set from the first attempt to connect until `shutdown`.
        in_process_backend: The same object as `backend` if the system runs inside this process, otherwise None.
        temporary_data_dir: The directory to delete when the local system stops.
        runtimes_by_event_loop: The routing table and connections of each event loop. Each connection to a system has a
            new dict.
    """

    def __init__(self) -> None:
        self.pid_that_joined_system = self.pid_that_connected_to_ray = 0
        self.init_options = InitOptions()
        self.was_ended_by_ray_shutdown = False
        self.connect_disconnect_lock = threading.RLock()
        self.settings: Settings | None = None
        self.backend: ClusterBackend | None = None
        self.in_process_backend: LocalBackend | None = None
        self.temporary_data_dir: Path | None = None
        self.runtimes_by_event_loop: dict[asyncio.AbstractEventLoop, Runtime] = {}

    @property
    def is_forked(self) -> bool:
        """Whether this state was inherited through `fork`, which copies neither Ray's threads nor raylite's."""
        return self.pid_that_joined_system not in (0, os.getpid())

    @property
    def is_connected(self) -> bool:
        """Whether the process has joined a raylite system, and is still connected to that system's Ray cluster."""
        backend = self.backend
        return self.settings is not None and backend is not None and backend.is_connected

    @property
    def peers(self) -> PeerActorClient:
        """The client through which this process calls raylite's actors, such as the registry.

        If the process has not connected to a raylite system, this is the client for a Ray cluster.
        """
        return (self.backend or backends.load_ray_backend()).actor_client

    async def runtime_for_running_loop(self, joined: Settings) -> Runtime:
        """Return the running event loop's `Runtime`, with its routes and connections. Create it on first use."""
        loop = asyncio.get_running_loop()
        runtimes = self.runtimes_by_event_loop
        if (runtime := runtimes.get(loop)) is not None:
            return runtime
        for known in list(runtimes):
            # This loop ended without closing its generators, so the garbage collector must close its sockets.
            if known.is_closed():
                runtimes.pop(known, None)
        streams = self.in_process_backend is not None or os.environ.get("RAYLITE_CALLS", "stream") != "ray"
        runtime = runtimes[loop] = Runtime(
            joined,
            streams=streams,
            peers=self.peers,
            is_in_process_system=self.in_process_backend is not None,
        )
        await runtime.close_when_loop_ends(partial(runtimes.pop, loop, None))
        return runtime


process = ClientProcessState()
