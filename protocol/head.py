"""How well a cluster survives the loss of Ray's head node (docs/operations/head-node.md)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

GCS_RECONNECT_TIMEOUT_SETTING: Final = "gcs_rpc_server_reconnect_timeout_s"
"""Ray's setting for the time after which a process exits if it cannot reach the head."""
GCS_RECONNECT_TIMEOUT_ENV_VAR: Final = f"RAY_{GCS_RECONNECT_TIMEOUT_SETTING}"
DEFAULT_GCS_RECONNECT_SECONDS: Final = 60
"""Ray's default for the time after which a process that cannot reach the head exits."""
HEALTH_CHECK_DEFAULTS: Final = {"health_check_failure_threshold": 5, "health_check_period_ms": 3000}
"""Ray's settings for the time after which its head declares a silent node dead."""
HEALTH_CHECK_ADVICE: Final = "RAY_health_check_failure_threshold=28800"
"""One day, like the reconnect timeout."""


class HeadStatus(msgspec.Struct, frozen=True):
    """How the cluster depends on Ray's head node.

    Attributes:
        gcs_storage: Where Ray's GCS keeps its state: `memory`, `redis` or `rocksdb`, or "" if Ray does not say.
        gcs_fault_tolerance: Whether a restarted head continues the cluster.
        outlive_seconds: The time for which actors on workers outlive the head. It is 0 if no worker runs an actor.
        actors: The names of the actors that run on the head, and so stop with it.
        node_timeout_seconds: The silence after which the head may declare a node dead, or 0 if it is not known.
    """

    gcs_storage: str
    gcs_fault_tolerance: bool
    outlive_seconds: int
    actors: tuple[str, ...]
    node_timeout_seconds: int = 0


def build_head_node_status(
    gcs_storage: str, head_actors: list[str], worker_seconds: list[int], node_timeout_seconds: int = 0
) -> HeadStatus:
    """Return a `HeadStatus`, which says what happens to raylite's actors if Ray's head node fails.

    `worker_seconds` has the GCS reconnect timeout of each worker node that runs an actor.
    """
    is_persistent = gcs_storage not in ("", "memory")
    return HeadStatus(
        gcs_storage,
        is_persistent,
        min(worker_seconds, default=0),
        tuple(sorted(head_actors)),
        node_timeout_seconds,
    )


def gcs_reconnect_timeout_seconds(environment: Mapping[str, str], system_config: Mapping[str, object]) -> int:
    """Return the seconds for which a Ray process is sure to keep running after it loses contact with Ray's head node.

    A process has several connections to the GCS. Ray opens the first connection before it has fetched the head's
    `--system-config`, so only the environment sets that connection's timeout. The shortest timeout ends the process.
    """
    given = environment.get(GCS_RECONNECT_TIMEOUT_ENV_VAR, "")
    seconds = int(given) if given.isdecimal() else DEFAULT_GCS_RECONNECT_SECONDS
    configured = str(system_config.get(GCS_RECONNECT_TIMEOUT_SETTING, ""))
    return min(seconds, int(configured)) if configured.isdecimal() else seconds


def node_timeout_seconds(environment: Mapping[str, str], system_config: Mapping[str, object]) -> int:
    """Return the shortest silence after which a head with these settings declares a node dead."""
    milliseconds = 1
    for name, default in HEALTH_CHECK_DEFAULTS.items():
        given = str(system_config.get(name, environment.get(f"RAY_{name}", "")))
        milliseconds *= int(given) if given.isdecimal() else default
    return max(1, milliseconds // 1000)
