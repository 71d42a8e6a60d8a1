"""The functions of the client API, collected from the modules that implement them."""

from raylite.router.client.catalogue import (
    create_database,
    database_page,
    delete_database,
    list_databases,
    undelete_database,
)
from raylite.router.client.connecting import connect, connect_async, open_catalogue_entry
from raylite.router.client.in_process import Running, local
from raylite.router.client.lifecycle import init, is_local, join_running_system, settings, shutdown

__all__ = [
    "Running",
    "connect",
    "connect_async",
    "create_database",
    "database_page",
    "delete_database",
    "init",
    "is_local",
    "join_running_system",
    "list_databases",
    "local",
    "open_catalogue_entry",
    "settings",
    "shutdown",
    "undelete_database",
]
