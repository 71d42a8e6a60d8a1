"""Opens the database that a command names, and suggests an existing name for a misspelled one."""

from __future__ import annotations

import re
from collections.abc import Generator
from contextlib import contextmanager, suppress
from difflib import get_close_matches
from typing import Final

import click

from raylite.cli.printing import output
from raylite.client import connecting
from raylite.client.catalogue import choose_admin
from raylite.client.sync import Database
from raylite.protocol import limits
from raylite.protocol.errors import DatabaseNotFound, Error
from raylite.protocol.operations import ListDatabases
from raylite.protocol.patterns import is_glob_pattern
from raylite.router.background import background
from raylite.router.remote.address import beside, database_name, is_url

_MAX_SUGGESTION_CANDIDATES: Final = 500
"""The number of names that are compared with a misspelled one. The limit keeps errors quick with many databases."""


def connect_to_target(target: str, *, create: bool | None, region: str | None = None) -> Database:
    """Connect to a database, and print a note if that creates it.

    `create` is None if the user has not chosen. A missing database is then created, but a name that resembles an
    existing one causes a question at a terminal, and a warning elsewhere.
    """
    try:
        return connecting.connect(target, region=region)
    except DatabaseNotFound:
        if create is False:
            raise
    name = database_name(target)
    suggestion = "" if create else _suggest_similar_name(name, target)
    if suggestion and output.is_at_terminal():
        output.print_note(f"There is no database named {name!r}. {suggestion}")
        click.confirm(f"Create {name!r}?", abort=True, err=True)
        suggestion = ""
    database = connecting.connect(target, create=True, region=region)
    output.print_note(f"Created the database {database.name!r}. {suggestion}".rstrip())
    return database


@contextmanager
def suggest_database_name_if_not_found(target: str = "") -> Generator[None]:
    """If the `with` block raises `DatabaseNotFound`, add "Did you mean ...?" with the most similar name.

    If `target` is a URL, the names come from its gateway.
    """
    try:
        yield
    except DatabaseNotFound as error:
        if is_glob_pattern(error.name):
            error.advice = "This command takes one database, and no pattern."
        elif not error.other and (suggestion := _suggest_similar_name(error.name, target)):
            error.advice = f"{suggestion} {error.advice}"
        raise


def _suggest_similar_name(name: str, target: str) -> str:
    with suppress(Error, TimeoutError):
        # Names that differ only in a number, such as tenant-1 and tenant-2, are a series and no misspelling.
        series = re.sub("[0-9]+", "0", name)
        names = {one.lower(): one for one in _candidate_names(target) if re.sub("[0-9]+", "0", one) != series}
        for match in get_close_matches(name.lower(), names, n=1, cutoff=0.7):
            return f"Did you mean {names[match]!r}?"
    return ""


def _candidate_names(target: str) -> list[str]:
    admin, _ = choose_admin(beside(target, "*"))
    listing = admin.send(ListDatabases(limit=_MAX_SUGGESTION_CANDIDATES))
    page = background.run(listing, None if is_url(target) else limits.ACTOR_STATUS_TIMEOUT_SECONDS)
    return [one.name for one in page.databases]
