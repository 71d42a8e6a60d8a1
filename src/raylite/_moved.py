"""Lets the pickles of earlier releases load. A pickle names the module that defined each of its classes.

Such pickles are in users' files and in the log, where they hold the results of `Database.call`. The names of the
classes in them, and the attributes of pickled handles, must not change either. `tests/releases/test_pickles.py`
checks both.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final, cast

MOVED_MODULES: Final = {
    "policies.draining": "policies.status",
    "policies.node_report": "policies.placement.node_report",
    "policies.vectors": "policies.features.vectors",
    "router.client.askers": "router.execution.askers",
    "router.client.cursors": "router.execution.cursors",
    "router.client.draining": "router.admin.draining",
    "router.client.feed": "router.features.feed.settings",
    "router.client.feed_reader": "router.features.feed.reader",
    "router.client.feed_snapshot": "router.features.feed.snapshot",
    "router.client.feed_streams": "router.features.feed.streams",
    "router.client.held_nodes": "router.admin.held_nodes",
    "router.client.live_queries": "router.features.live.queries",
    "router.client.records": "router.execution.records",
    "router.client.results": "router.execution.results",
    "router.client.routing_policy": "router.admin.routing_policy",
    "router.client.session_order": "router.execution.session_order",
    "router.client.sync.feed": "router.features.feed.snapshot",
    "router.dbapi.cursor": "router.dbapi.connection",
    "router.tables": "router.features.files.tables",
    "router.tables.options": "router.features.files.tables.options",
    "router.transfer": "router.features.files.transfer",
    "router.transfer.moving": "router.features.files.transfer.common",
}
"""The current module for each former one that a pickle can name. Both are relative to `raylite`."""


class _MovedModules:
    """Imports a former module as an empty package that gets its attributes from the current module."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        is_moved = package == "raylite" and name in MOVED_MODULES
        return ModuleSpec(fullname, cast("Any", self), is_package=True) if is_moved else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        current = import_module(f"raylite.{MOVED_MODULES[module.__name__.removeprefix('raylite.')]}")
        vars(module)["__getattr__"] = partial(getattr, current)


sys.meta_path.append(_MovedModules())  # the last finder is asked only for modules that do not exist
