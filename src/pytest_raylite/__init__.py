"""The pytest plugin that provides the fixtures `raylite_db` and `raylite_url` (docs/guides/connecting.md).

pytest imports the plugin wherever raylite is installed. The plugin is a separate package, so that raylite itself is
imported only when a test uses the fixture.
"""

from __future__ import annotations

import os
import secrets
import select
import socket
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    import raylite
    from raylite.client.in_process import Running

_numbers = count(1)
_START_SECONDS = 120


@pytest.fixture(scope="session")
def _raylite_systems() -> Iterator[list[Running]]:
    """Track the systems that `raylite_db` starts, and stop them at the end of the test session."""
    systems: list[Running] = []
    yield systems
    for one in systems:
        one.end()


@pytest.fixture
def raylite_db(_raylite_systems: list[Running]) -> Iterator[raylite.Database]:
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
    from raylite.client.catalogue import delete_database  # noqa: PLC0415 - see above

    # A test may have ended the last one by `raylite.shutdown()`.
    if not (_raylite_systems and _raylite_systems[-1].lives):
        _raylite_systems.append(raylite.local())
    database = raylite.connect(f"test-{next(_numbers)}", create=True)
    yield database
    if _raylite_systems[-1].lives:  # else that name is another system's
        delete_database(database.name)


@pytest.fixture(scope="session")
def raylite_gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Provide the URL of a gateway for the whole test session.

    If `RAYLITE_TEST_URL` is set, it is that gateway, and `RAYLITE_TOKEN` must have an `admin` token for it. Otherwise
    the fixture runs `raylite serve --local`, which needs the full distribution, and sets `RAYLITE_TOKEN` meanwhile.
    """
    from raylite.protocol.errors.extras import require_server  # noqa: PLC0415 - see above
    from raylite.router.remote.address import TOKEN_VARIABLE, DatabaseUrl  # noqa: PLC0415 - see above

    if url := os.environ.get("RAYLITE_TEST_URL"):
        yield DatabaseUrl.parse(url).gateway
        return
    require_server("a gateway for tests without RAYLITE_TEST_URL")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [sys.executable, "-c", "from raylite.cli.main import main; main()", "serve", "--local"]
    command += [f"--port={port}", f"--data={tmp_path_factory.mktemp('raylite')}", "--json"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(TOKEN_VARIABLE, secrets.token_hex(16))
        with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
            try:
                readable, _, _ = select.select([server.stdout or 0], [], [], _START_SECONDS)
                if not (readable and server.stdout and server.stdout.read(1)):
                    pytest.fail("`raylite serve --local` did not start")
                yield f"http://127.0.0.1:{port}"
            finally:
                server.kill()  # nothing in it needs to be kept


@pytest.fixture
def raylite_url(raylite_gateway: str) -> Iterator[str]:
    """Provide the URL of a new, empty database on `raylite_gateway` for one test.

    Afterwards, the fixture deletes every database whose URL starts with this one. A test can thus name its tenants
    by appending to it.
    """
    import raylite  # noqa: PLC0415 - see above

    url = f"{raylite_gateway}/db/test-{secrets.token_hex(6)}"
    raylite.create_database(url)
    yield url
    for name in raylite.list_databases(f"{url}*"):
        raylite.delete_database(f"{raylite_gateway}/db/{name}", missing_ok=True)
