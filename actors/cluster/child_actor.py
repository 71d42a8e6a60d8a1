"""Runs a coroutine in another process on this node, as an unnamed actor that Ray ends together with its parent."""

from __future__ import annotations

import os
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
from ray.exceptions import RayError

from raylite.actors.cluster import actor_process, nodes
from raylite.actors.cluster.head import run_head_request
from raylite.actors.cluster.ray_actors import options_pinned_to_node, ray, to_raylite_error
from raylite.runtime.platform import log

Work = Callable[[Callable[[], object]], Awaitable[None]]


class ChildActor:
    """The actor of `run_in_child_actor`."""

    async def prepare(self, name: str, logs: Path) -> int:
        actor_process.prepare_actor_process(name)
        log.start_logging(logs, name)
        return os.getpid()

    async def run(self, work: Work) -> None:
        try:
            await work(lambda: os._exit(1))
        except Exception:
            traceback.print_exc()  # the parent may already have stopped waiting
            raise


async def run_in_child_actor(name: str, logs: Path, work: Work) -> None:
    """Run `work`, which gets a function that exits its process. Kill the process afterwards, also if cancelled.

    The actor inherits this one's `runtime_env`, and so its release of raylite. Raise `Unreachable` if it fails.
    """

    def start() -> Any:
        options = options_pinned_to_node(nodes.own_node_id())
        return ray.remote(ChildActor).options(num_cpus=0, enable_task_events=False, **options).remote()

    handle = await run_head_request(start)
    try:
        process = psutil.Process(await handle.prepare.remote(name, logs))
        try:
            await handle.run.remote(work)
        finally:
            with suppress(psutil.NoSuchProcess):
                process.kill()  # `ray.kill` would need Ray's head node
    except RayError as error:
        raise to_raylite_error(error, name) from error
    finally:
        del handle  # Ray then ends an actor that is still starting
