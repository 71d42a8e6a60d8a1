"""Suggest an existing database name when a command gets a misspelled one."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager, suppress
from difflib import get_close_matches
from typing import Final

from raylite.policies import limits
from raylite.policies.errors import DatabaseNotFound, Error
from raylite.router.client import api
from raylite.router.execution.background import background

_MAX_SUGGESTION_CANDIDATES: Final = 500
"""The number of names that are compared with a misspelled one. The limit keeps errors quick with many databases."""


@contextmanager
def suggest_database_name_if_not_found() -> Generator[None]:
    """If the `with` block raises `DatabaseNotFound`, add "Did you mean ...?" with the most similar name."""
    try:
        yield
    except DatabaseNotFound as error:
        if not error.other and (similar := _most_similar_database_name(error.name)):
            error.advice = f"Did you mean {similar!r}? {error.advice}"
        raise


def _most_similar_database_name(name: str) -> str:
    with suppress(Error, TimeoutError):
        page = background.run(
            api.fetch_database_list_page("", "", _MAX_SUGGESTION_CANDIDATES),
            limits.ACTOR_STATUS_TIMEOUT_SECONDS,
        )
        names = {entry.name.lower(): entry.name for entry in page.entries if entry.name != name}
        for match in get_close_matches(name.lower(), names, n=1, cutoff=0.7):
            return names[match]
    return ""
