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

from raylite.actors.cluster import nodes, system
from raylite.actors.cluster.handles import RaySurroundings
from raylite.actors.local.system import LocalSystem
from raylite.actors.startup.data_directory import DataDirectory
from raylite.policies import limits
from raylite.policies.regions import Given
from raylite.policies.system import Settings
from raylite.router.client.runtime import Runtime


@dataclass(frozen=True)
class Options:
    """The arguments of `init`."""

    address: str | None = None
    data_dir: Path | None = None
    regions: Given | None = None
    wan: bool = False
    cold: str = ""
    hibernate: float = limits.HIBERNATE_SECONDS
    retention: float = 0
    overrides: Mapping[str, Any] = field(default_factory=dict)


class Process:
    """This process's membership in a system.

    Attributes:
        joined_as: The id of the process that connected, or 0 after `shutdown`.
        used_ray_as: The id of the process that has connected to Ray, even if it has disconnected since, or 0.
        options: The arguments of the `init` call that connected.
        ray_address: The address of the Ray cluster.
        cluster: The name of the Ray cluster. See `nodes.cluster_name`.
        has_lost_cluster: Whether `ray.shutdown()` ended an earlier connection, and `shutdown` was not called since.
        lock: Held while the process connects or disconnects.
        settings: The system's settings, or None if the process is not connected.
        owned: The data directory that this process has locked for an embedded node.
        node: How to join the Ray node that this process started.
        started_ray: Whether raylite called `ray.init`, and must therefore call `ray.shutdown`.
        local: The system that runs inside this process.
        around: Finds and calls actors, in the local system or through Ray.
        temporary: The directory to delete when the local system stops.
        runtimes: The routing table and connections of each event loop. Each connection to a system has a new dict.
    """

    def __init__(self) -> None:
        self.joined_as = self.used_ray_as = 0
        self.options = Options()
        self.ray_address = ""
        self.cluster = ""
        self.has_lost_cluster = False
        self.lock = threading.RLock()
        self.settings: Settings | None = None
        self.owned: DataDirectory | None = None
        self.node: system.ClusterFile | None = None
        self.started_ray = False
        self.local: LocalSystem | None = None
        self.around: RaySurroundings = RaySurroundings()
        self.temporary: Path | None = None
        self.runtimes: dict[asyncio.AbstractEventLoop, Runtime] = {}

    @property
    def is_forked(self) -> bool:
        """Whether this state was inherited through `fork`, which copies neither Ray's threads nor raylite's."""
        return self.joined_as not in (0, os.getpid())

    @property
    def is_connected(self) -> bool:
        """Whether the process has joined a system, and has neither left its Ray cluster nor changed to another."""
        return self.settings is not None and (self.local is not None or nodes.cluster_name() == self.cluster)

    async def runtime(self, joined: Settings) -> Runtime:
        """Return the running event loop's runtime, and create it on first use."""
        loop, runtimes = asyncio.get_running_loop(), self.runtimes
        if (runtime := runtimes.get(loop)) is not None:
            return runtime
        for known in list(runtimes):
            # This loop ended without closing its generators, so the garbage collector must close its sockets.
            if known.is_closed():
                runtimes.pop(known, None)
        streams = os.environ.get("RAYLITE_CALLS", "stream") != "ray"
        runtime = runtimes[loop] = Runtime(
            joined, streams=streams, around=self.around, is_local=self.local is not None
        )
        await runtime.close_with_loop(partial(runtimes.pop, loop, None))
        return runtime


process = Process()
