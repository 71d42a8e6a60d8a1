"""Keeps the former names of modules importable, where a program, a pickle or another release can use them.

A pickle names the module that defined each of its classes. Such pickles are in users' files and in the log, where they
hold the results of `Database.call`. `tests/releases/test_pickles.py` loads those of each release.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, Final, cast

from raylite import policies


def _moved(former: str, current: str, names: str) -> dict[str, str]:
    return {f"{former}.{name}": f"{current}.{name}" for name in names.split()}


MOVED_MODULES: Final = {
    # Public modules, entry points, and the module that other releases read on a node
    **_moved("policies", "protocol", "errors query versions"),
    "router.cli.main": "cli.main",
    **_moved("router.dbapi", "integrations.dbapi", "sqlalchemy_dialect yoyo_backend"),
    # Modules that pickles name
    **_moved(
        "policies", "protocol", "bookmark catalogue config database_limits features.vectors status tokens"
    ),
    **_moved("policies.errors", "protocol.errors", "base extras invalid outcome unavailable"),
    "policies.draining": "protocol.status",
    "policies.node_report": "policies.placement.node_report",
    "policies.vectors": "protocol.features.vectors",
    "router.features.live.queries": "client.features.live.queries",
    "router.features.usage.report": "protocol.features.usage",
    "router.serve.task_queue": "integrations.serve.task_queue",
    **_moved("router.admin", "client.system", "draining held_nodes routing_policy"),
    **_moved("router.client", "client", "catalogue connecting database in_process"),
    **_moved("router.client", "client", "lifecycle sessions statements usage"),
    **_moved("router.client", "client.execution", "cursors records results"),
    **_moved("router.client", "client.system", "draining held_nodes routing_policy"),
    **_moved("router.client.sync", "client.sync", "database past session statement transaction"),
    **_moved("router.dbapi", "integrations.dbapi", "connecting connection errors row seen types uncommitted"),
    **_moved("router.execution", "client.execution", "cursors records results"),
    **_moved("router.features.feed", "client.features.feed", "reader settings snapshot streams"),
    **_moved("router.ray_data", "integrations.ray_data", "query_all read_sql write_dataset"),
    **dict.fromkeys(
        (
            *(
                f"router.client.{name}"
                for name in ("admin", "askers", "by_url", "handle_router", "session_order")
            ),
            *(f"router.execution.{name}" for name in ("askers", "session_order")),
        ),
        "client.old_pickles",
    ),
    "router.client.feed": "client.features.feed.settings",
    "router.client.feed_reader": "client.features.feed.reader",
    "router.client.feed_snapshot": "client.features.feed.snapshot",
    "router.client.feed_streams": "client.features.feed.streams",
    "router.client.live_queries": "client.features.live.queries",
    "router.client.sync.feed": "client.features.feed.snapshot",
    "router.dbapi.cursor": "integrations.dbapi.connection",
    "router.features.files.tables.options": "files.tables.options",
    "router.features.files.transfer.common": "files.transfers",
    "router.gateway.hosted": "gateway.hosted",
    "router.http.ports": "gateway.http.ports",
    "router.tables.options": "files.tables.options",
    "router.transfer.moving": "files.transfers",
}
"""The current module for each former one. Both are relative to `raylite`."""


class _MovedModules:
    """Imports a former module as one that gets its attributes from the current module.

    A former package that has no entry of its own is empty.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        if package != "raylite":
            return None
        is_package = any(former.startswith(f"{name}.") for former in MOVED_MODULES)
        if not is_package and name not in MOVED_MODULES:
            return None
        return ModuleSpec(fullname, cast("Any", self), is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        if name := MOVED_MODULES.get(module.__name__.removeprefix("raylite.")):
            current = import_module(f"raylite.{name}")
            vars(module).update(__getattr__=partial(_attribute, current), __dir__=partial(dir, current))

    def get_code(self, fullname: str) -> CodeType:
        """Return the program for `python -m`."""
        current = f"raylite.{MOVED_MODULES[fullname.removeprefix('raylite.')]}"
        return compile(
            f"import runpy; runpy.run_module({current!r}, run_name='__main__', alter_sys=True)",
            fullname,
            "exec",
        )


def _attribute(module: ModuleType, name: str) -> object:
    if name == "__path__":  # Python would load the current package's modules a second time
        raise AttributeError(name)
    return getattr(module, name)


def _former_policy_module(name: str) -> ModuleType:
    """Let a program write `raylite.policies.errors.NAME` after `import raylite`."""
    if f"policies.{name}" not in MOVED_MODULES:
        raise AttributeError(f"module 'raylite.policies' has no attribute {name!r}")
    return import_module(f"raylite.policies.{name}")


sys.meta_path.append(_MovedModules())  # the last finder is asked only for modules that do not exist
vars(policies)["__getattr__"] = _former_policy_module
