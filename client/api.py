"""The functions of the client API, collected from the modules that implement them."""

from raylite.client.catalogue import (
    create_database,
    delete_database,
    list_databases,
    list_deleted_databases,
    rename_database,
    undelete_database,
)
from raylite.client.connecting import connect, connect_async
from raylite.client.in_process import Running, local
from raylite.client.lifecycle import init, join_running_system, settings, shutdown, uses_in_process_system

__all__ = [
    "Running",
    "connect",
    "connect_async",
    "create_database",
    "delete_database",
    "init",
    "join_running_system",
    "list_databases",
    "list_deleted_databases",
    "local",
    "rename_database",
    "settings",
    "shutdown",
    "undelete_database",
    "uses_in_process_system",
]
