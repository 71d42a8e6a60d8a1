"""The nodes for which a drain was requested with `raylite drain`.

Ray's key-value store holds the requests, so every process sees them and they outlive the registry. A request names a
node id, and therefore ends when that Ray node stops. All functions block.
"""

from __future__ import annotations

from typing import Any, Final

from ray.experimental import internal_kv as _kv

from raylite.policies.system import NAMESPACE

kv: Any = _kv
_PREFIX: Final = b"draining-node:"


def requested() -> set[str]:
    """Return the ids of the nodes with a request. Some of them may be dead."""
    keys: list[bytes] = kv._internal_kv_list(_PREFIX, namespace=NAMESPACE.encode())
    return {key.removeprefix(_PREFIX).decode() for key in keys}


def set_requested(node: str, is_requested: bool) -> None:
    """Record or withdraw the request for a node."""
    key = _PREFIX + node.encode()
    if is_requested:
        kv._internal_kv_put(key, b"1", overwrite=True, namespace=NAMESPACE.encode())
    else:
        kv._internal_kv_del(key, namespace=NAMESPACE.encode())
