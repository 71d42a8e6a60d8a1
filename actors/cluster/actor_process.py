"""Prepares the process of a raylite actor on Ray, before the actor's own constructor runs."""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import time
import traceback
from typing import Any, Final

import ray as _ray
from ray.exceptions import RayError

from raylite.actors.cluster import head_status, nodes, ray_private, restart_history
from raylite.actors.cluster.restarter import Restarter
from raylite.actors.registry.supervision import restarts
from raylite.protocol import limits
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX
from raylite.protocol.restarts import RestartCause, restart_cause_of_ray_death
from raylite.protocol.system import ROUTING_ACTOR_NAME
from raylite.protocol.versions import RELEASE
from raylite.runtime.platform import log, machine, progress
from raylite.runtime.platform.paths import node_data_directory

ray: Any = _ray  # Ray leaves parts of its API untyped

_MEMORY_RELEASE_SECONDS: Final = 30.0
_GC_THRESHOLDS: Final = (10_000, 2, 1)
"""With Python's 700 new objects per collection, the requests in flight age into the oldest generation.

The other two keep full collections as frequent as by default. Only those free a closed guest or connection.
"""
_HOST_GC_THRESHOLDS: Final = (10_000, 2, 10)
"""Each primary that sleeps leaves cycles behind, so full collections would take an eighth of a busy host's time."""
_ACTOR_MODULES_TO_PRELOAD: Final = ("raylite.actors.cluster.launch", "raylite.actors.registry.registry")
"""Modules that import all actor classes. The restarter loads them early, so that no restart waits for an import."""


def prepare_actor_process(name: str, failure: str = "") -> None:
    """Set up the process of the actor `name`, without waiting for Ray's head node.

    This undoes Ray's raised OOM score, enables detection of event loop stalls, and publishes the node's GCS
    reconnect timeout. In the routing actor, it also starts the thread that restarts failed actors. `failure` says why
    the actor's previous process ended, if it failed.
    """
    gc.set_threshold(*(_HOST_GC_THRESHOLDS if name.startswith(HOST_ACTOR_NAME_PREFIX) else _GC_THRESHOLDS))
    gc.freeze()  # each full collection would otherwise stall the actor to visit all imported modules
    ray_private.keep_output_from_drivers()
    ray_private.hide_warning_about_blocking_get()
    log.start_actor_log(name)
    log.write_detail(log.LogEvent("started", f"{name}, raylite {RELEASE}"))
    if failure:
        log.write_detail(log.LogEvent("failover", f"this process replaces one that failed ({failure})"))
    machine.current_machine.inherit_oom_score()  # Ray gives its workers the score that makes the kernel kill them first
    progress.enable_loop_stall_detection()
    restarts.actor_restart_listeners.add(restart_history.add)
    machine.current_machine.start_thread(_try_store_gcs_reconnect_timeout, "raylite-announce")
    machine.current_machine.start_thread(_release_memory_periodically, "raylite-trim")
    if name == ROUTING_ACTOR_NAME:
        actor_id = str(ray.get_runtime_context().get_actor_id())
        machine.current_machine.start_thread(lambda: _run_actor_restart_loop(actor_id), "raylite-restarter")


def _release_memory_periodically() -> None:
    """Trim the heap, because glibc keeps the buffers of uploads and merges in the arena of each thread that ran one."""
    while True:
        time.sleep(_MEMORY_RELEASE_SECONDS)
        machine.current_machine.release_free_heap_pages()


def _try_store_gcs_reconnect_timeout() -> None:
    with contextlib.suppress(RayError):  # `raylite status` then assumes Ray's default
        head_status.store_gcs_reconnect_timeout()


def _run_actor_restart_loop(own_id: str) -> None:
    try:
        with contextlib.suppress(RayError):
            if (death := ray_private.previous_actor_death_reason(own_id)) is not None:
                _report_restart(
                    ROUTING_ACTOR_NAME, restart_cause_of_ray_death(death[0]) or RestartCause.CRASH, death[1]
                )
        for module in _ACTOR_MODULES_TO_PRELOAD:
            importlib.import_module(module)
        Restarter(_report_restart).run()
    finally:  # no actor would be restarted any more, so have Ray restart this one
        traceback.print_exc()
        time.sleep(limits.STUCK_PROCESS_EXIT_GRACE_SECONDS)
        os._exit(1)


def _report_restart(actor: str, cause: RestartCause, message: str) -> None:
    # The plan is None until the system's first start has chosen the registry's followers.
    plan = nodes.load_registry_start_args()
    if plan is not None:
        log.start_logging(
            node_data_directory(plan.settings.data_dir, plan.settings.simulated_region_names) / "logs",
            ROUTING_ACTOR_NAME,
        )
    restarts.report_actor_restart(actor, cause, message)
