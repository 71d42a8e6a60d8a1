"""The pytest plugin that provides the `raylite_db` fixture (docs/guides/connecting.md).

pytest imports the plugin wherever raylite is installed. The plugin is a separate package, so that raylite itself is
imported only when a test uses the fixture.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    import raylite
    from raylite.client.api import Running

_numbers = count(1)


@pytest.fixture(scope="session")
def raylite_systems() -> Iterator[list[Running]]:
    """Internal: track the systems that `raylite_db` starts, and stop them at the end of the test session."""
    systems: list[Running] = []
    yield systems
    for one in systems:
        one.end()


@pytest.fixture
def raylite_db(raylite_systems: list[Running]) -> Iterator[raylite.Database]:
    """Provide a new, empty `Database` for one test, and delete the database afterwards.

    The fixture starts `raylite.local()` on first use, so tests do not need Ray. Code under test can open the same
    database with `raylite.connect(raylite_db.name)`.

    Example:
        ```python
        def test_insert(raylite_db):
            raylite_db.exec("CREATE TABLE customers (name TEXT)")
            raylite_db.prepare("INSERT INTO customers VALUES (?)").bind("ada").run()
            assert raylite_db.prepare("SELECT name FROM customers").first("name") == "ada"
        ```
    """
    import raylite  # noqa: PLC0415 - see above
    from raylite.client.api import delete_database  # noqa: PLC0415 - see above

    # A test may have ended the last one by `raylite.shutdown()`.
    if not (raylite_systems and raylite_systems[-1].lives):
        raylite_systems.append(raylite.local())
    database = raylite.connect(f"test-{next(_numbers)}", create=True)
    yield database
    if raylite_systems[-1].lives:  # else that name is another system's
        delete_database(database.name)
