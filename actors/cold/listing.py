"""Lists a store a page at a time, so that memory stays bounded and a caller who stops early saves requests."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from raylite.actors.cold import names
from raylite.actors.cold.store import PAGE_OBJECTS, ObjectInfo, Store


def iterate_pages(store: Store, prefix: str, after: str = "") -> Iterator[list[ObjectInfo]]:
    """Yield a listing in pages. If a log segment is merged meanwhile, they have that segment or the merged one.

    That holds because a segment's name begins with its last position, and each page begins after a name.
    """
    while True:
        yield (page := store.list(prefix, after, one_page=True))
        if len(page) < PAGE_OBJECTS:
            return
        after = page[-1].name


def iterate_objects(store: Store, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
    """Yield the objects of `iterate_pages`."""
    return chain.from_iterable(iterate_pages(store, prefix, after))


def has_objects(store: Store, prefix: str) -> bool:
    """Return whether a folder holds any object."""
    return bool(store.list(prefix, one_page=True))


def list_database_ids(store: Store) -> list[str]:
    """Return the ids of the databases that have objects in a store. This lists at most a page of each archive."""
    found = set[str]()
    after = ""
    while True:
        page = store.list(names.DATABASES_FOLDER, after, one_page=True)
        found.update(names.database_of_object(one.name) for one in page if one.name.count("/") > 1)
        if len(page) < PAGE_OBJECTS:
            return sorted(filter(names.is_valid_database_id, found))
        last = page[-1].name
        after = max(last, f"{names.DATABASES_FOLDER}/{names.database_of_object(last)}/~")
