"""Opens the database that a command names."""

from __future__ import annotations

from raylite.policies.errors import DatabaseNotFound
from raylite.router.cli.printing import output
from raylite.router.client import api
from raylite.router.client.sync import Database


def connect_to_target(target: str, *, create: bool, region: str | None = None) -> Database:
    """Connect to a database. Print a note if that creates the database, because the name may be misspelled."""
    try:
        return api.connect(target, region=region)
    except DatabaseNotFound:
        if not create:
            raise
    database = api.connect(target, create=True, region=region)
    output.print_note(f"Created the database {database.name!r}.")
    return database
