from itertools import count

import pytest
from tests.support.http_server import local_gateway

import raylite
import raylite.router.remote.http  # a late import could keep a timeout that a test has patched

_numbers = count()


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        yield made


@pytest.fixture(params=["websocket", pytest.param("http", marks=pytest.mark.slow)])
def transport(request, monkeypatch):
    """Run the test with each transport of raylite's client."""
    monkeypatch.setenv("RAYLITE_TRANSPORT", request.param.replace("websocket", "auto"))
    return request.param


@pytest.fixture
def tokens(gateway):
    return gateway[1]


@pytest.fixture
def direct(gateway):
    """A new database with one table, opened by name."""
    made = raylite.connect(f"db-{next(_numbers)}", create=True)
    made.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
    return made


@pytest.fixture
def url(gateway, direct):
    return f"{gateway[0]}/db/{direct.name}"
