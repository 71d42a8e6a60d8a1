"""The state of this process's connection to a system."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path
from weakref import WeakKeyDictionary

from raylite.actors.cluster import system
from raylite.actors.cluster.founding import DataDirectory
from raylite.actors.cluster.handles import RaySurroundings
from raylite.actors.cluster.local import LocalSystem
from raylite.policies.system import Settings
from raylite.router.client.runtime import Runtime


class Process:
    """This process's membership in a system.

    Attributes:
        joined_as: The id of the process that connected, or 0 if no process has.
        cluster: The name of the Ray cluster. See `nodes.cluster_name`.
        lock: Held while the process connects or disconnects.
        settings: The system's settings, or None if the process is not connected.
        owned: The data directory that this process has locked for an embedded node.
        node: How to join the Ray node that this process started.
        started_ray: Whether raylite called `ray.init`, and must therefore call `ray.shutdown`.
        local: The system that runs inside this process.
        around: Finds and calls actors, in the local system or through Ray.
        temporary: The directory to delete when the local system stops.
        runtimes: The routing table and connections of each event loop.
    """

    def __init__(self) -> None:
        self.joined_as = 0
        self.cluster = ""
        self.lock = threading.RLock()
        self.settings: Settings | None = None
        self.owned: DataDirectory | None = None
        self.node: system.ClusterFile | None = None
        self.started_ray = False
        self.local: LocalSystem | None = None
        self.around: RaySurroundings = RaySurroundings()
        self.temporary: Path | None = None
        self.runtimes: WeakKeyDictionary[asyncio.AbstractEventLoop, Runtime] = WeakKeyDictionary()

    @property
    def is_forked(self) -> bool:
        """Whether this state was inherited through `fork`, which copies neither Ray's threads nor raylite's."""
        return self.joined_as not in (0, os.getpid())


process = Process()
