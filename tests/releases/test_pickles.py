"""The pickles that releases have written still load, although modules have moved. See `write_pickles.py`."""

import asyncio
import base64
import json
import lzma
import pickle
import pkgutil
import subprocess
import sys
from importlib.util import find_spec

import pytest
from tests.releases.stored import FIXTURES, unpack
from tests.releases.write_pickles import SELECT, fields_of
from tests.services.http_server import local_gateway

import raylite
from raylite._moved import MOVED_MODULES

ROWS = [(1, 2.5), (2, "last")]


@pytest.fixture(params=sorted(path.parent.name for path in FIXTURES.glob("*/pickles.json.xz")))
def release(request):
    return request.param


@pytest.fixture
def pickles(release):
    return json.loads(lzma.decompress((FIXTURES / release / "pickles.json.xz").read_bytes()))


def load(encoded):
    return pickle.loads(base64.b64decode(encoded))


def without_new_fields(value, released):
    if isinstance(released, dict):
        return {name: without_new_fields(value[name], one) for name, one in released.items()}
    if isinstance(released, list):
        return [without_new_fields(*pair) for pair in zip(value, released, strict=True)]
    return value


@pytest.mark.filterwarnings("ignore::pydantic.PydanticDeprecationWarning")  # from importing Ray Serve
def test_public_classes_and_functions_load(pickles):
    assert {"raylite.Snapshot", "raylite.drain_node", "raylite.dbapi.Row"} <= pickles["names"].keys()
    for name, encoded in pickles["names"].items():
        assert load(encoded) is pkgutil.resolve_name(name)


def test_values_load_with_their_fields(pickles):
    assert {"Change", "DrainStatus", "HeldNode", "Loaded", "VectorIndex"} <= pickles["values"].keys()
    for name, (encoded, fields) in pickles["values"].items():
        value = load(encoded)
        assert isinstance(value, getattr(raylite, name))
        assert without_new_fields(fields_of(value), fields) == fields
    for name in ("Result", "LiveResult"):
        assert load(pickles["values"][name][0]).rows == ROWS
    assert load(pickles["values"]["Record"][0])["v"] == 2.5


def test_errors_load(pickles):
    for name, (encoded, fields) in pickles["errors"].items():
        error = load(encoded)
        assert (type(error), list(error.args)) == (getattr(raylite, name), fields)


def test_stored_result_of_a_call_loads(pickles):
    result, record = load(pickles["call"])
    assert (result.rows, result.meta.served_by_primary, record["v"]) == (ROWS, True, 2.5)


@pytest.mark.slow
def test_handles_load_and_work(release, pickles, tmp_path):
    unpack(release, "features", tmp_path)
    with raylite.local(tmp_path):
        handles = {name: load(encoded) for name, encoded in pickles["handles"].items()}
        assert handles["Database"].execute(SELECT).rows == ROWS
        assert handles["Database"].info().name == "shop"
        assert handles["Statement"].first("v") == "last"
        assert handles["Past"].execute(SELECT).rows == ROWS[:1]
        assert asyncio.run(handles["AsyncDatabase"].execute(SELECT)).rows == ROWS
        session = handles["Session"]
        assert session.bookmark
        assert session._executor.doubts
        assert session.execute(SELECT).rows == ROWS
        assert not session._executor.doubts


def test_every_moved_module_exists():
    for old, new in MOVED_MODULES.items():
        assert find_spec(f"raylite.{old}").origin is None  # no real module hides the alias
        assert find_spec(f"raylite.{new}").origin  # an import could need a package that is not installed


@pytest.mark.parametrize(
    "path",
    [
        "raylite.policies.errors.Error",
        "raylite.policies.query.Statement",
        "raylite.policies.routing.RoutingPolicy",
        "raylite.router.dbapi.connection.Connection",
        "raylite.router.dbapi.cursor.Cursor",
        "raylite.router.dbapi.sqlalchemy_dialect.RayliteDialect",
        "raylite.router.cli.main.RootCommandGroup",
    ],
)
def test_path_in_the_manual_of_a_release_can_be_imported(path):
    assert isinstance(pkgutil.resolve_name(path), type)


@pytest.mark.slow
def test_former_module_of_the_command_line_runs():
    command = [sys.executable, "-m", "raylite.router.cli.main", "--version"]
    assert raylite.__version__ in subprocess.check_output(command, text=True, timeout=60)


@pytest.mark.slow
def test_handles_with_a_url_load_and_work(monkeypatch):
    """Release 0.3.0 has pickled a database, and a statement of its session. Here they get a running gateway."""
    pickled = (FIXTURES.parent / "url-handles-0.3.0.pickle").read_bytes()
    with local_gateway() as (url, tokens):
        database_id = raylite.connect("shop", create=True).info().database_id
        monkeypatch.setenv("RAYLITE_TOKEN", tokens["read"])
        database, statement = pickle.loads(pickled.replace(b"0" * 32, database_id.encode()))
        assert database.url == "http://127.0.0.1:8787/db/shop"
        router = database.inner.executor.router
        router.gateway.__init__(url)
        for copy, select in ((database, statement), pickle.loads(pickle.dumps((database, statement)))):
            assert (copy.info().database_id, select.raw()) == (database_id, [[7]])
