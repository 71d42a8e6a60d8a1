"""What the JSON encoders of web frameworks make of results and iterators."""

import inspect
import json
import pprint

import msgspec
import pydantic
import pytest
from fastapi import FastAPI
from fastapi.encoders import jsonable_encoder
from fastapi.testclient import TestClient
from pydantic import TypeAdapter

import raylite
from raylite import dbapi
from raylite.router.background import background

PAIRS = "SELECT id, name FROM users ORDER BY id"
ROWS = [{"id": 1, "name": "ada"}, {"id": 2, "name": "bob"}]


@pytest.fixture(scope="module")
def db():
    with raylite.local():
        database = raylite.connect("shop", create=True)
        database.exec("CREATE TABLE users (id INTEGER PRIMARY KEY, name)")
        database.enable_changes("users")
        database.exec("INSERT INTO users VALUES (1, 'ada'), (2, 'bob')")
        yield database


def with_flask(value):
    flask = pytest.importorskip("flask")
    return json.loads(flask.Flask("shop").json.dumps(value))


def with_pydantic(value):
    return json.loads(pydantic.TypeAdapter(object).dump_json(value))


ENCODERS = pytest.mark.parametrize("encode", [jsonable_encoder, with_flask, with_pydantic])


@pytest.mark.slow
@ENCODERS
@pytest.mark.parametrize("sql", [PAIRS, "SELECT 1", "SELECT 1, 2, 3", "SELECT 1, 2 WHERE 0"])
def test_result_encodes_as_in_d1(db, encode, sql):
    for value in (db.execute(sql), db.batch([sql, sql]), next(db.prepare(sql).watch())):
        assert encode(value) == msgspec.json.decode(msgspec.json.encode(value))


@ENCODERS
def test_change_encodes_as_an_object(db, encode):
    with db.changes() as feed:
        change = next(feed)
    assert encode(change) == msgspec.structs.asdict(change)


@pytest.mark.parametrize("model", [None, raylite.Result])
def test_fastapi_handler_can_return_a_result(db, model):
    application, result, sent = FastAPI(), db.execute(PAIRS), []

    @application.get("/", response_model=model)
    async def users():
        return result

    async def send(message):
        sent.append(message.get("body", b""))

    scope = {"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b""}
    background.run(application(scope, None, send), 60)
    assert json.loads(b"".join(sent))["results"] == ROWS


def test_pairs_still_make_a_dict(db):
    with dbapi.connect("shop") as connection:
        for pairs in (db.execute(PAIRS), connection.execute(PAIRS)):
            assert dict(pairs) == {1: "ada", 2: "bob"}
            assert inspect.getmembers(pairs)
            assert pprint.pformat(pairs, width=1) == repr(pairs)
    assert jsonable_encoder(db.execute(PAIRS)[0]) == [1, "ada"]
    with pytest.raises(TypeError):
        json.dumps(db.execute(PAIRS))


@ENCODERS
def test_iterators_refuse_and_lose_no_item(db, encode):
    statement = db.prepare(PAIRS)
    with dbapi.connect("shop") as connection:
        for iterator, count in (
            (statement.stream(), 1),
            (connection.execute(PAIRS), 2),
            (db.snapshot(), 2),
            (db.changes(idle_timeout=0.01), 2),
            (statement.watch(idle_timeout=0.01), 1),
        ):
            with pytest.raises((TypeError, ValueError), match="is an iterator"):
                encode(iterator)
            assert len(list(iterator)) == count


def test_every_public_record_has_a_json_schema():
    public = [getattr(raylite, name) for name in raylite.__all__ if name != "Config"]
    records = [one for one in public if isinstance(one, type) and issubclass(one, msgspec.Struct)]
    assert raylite.Usage in records
    for record in records:
        assert [*TypeAdapter(record).json_schema()["properties"]] == [*record.__struct_fields__]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["usage", "info", "span", "set_limits", "verify"])
def test_fastapi_returns_an_administrative_result(db, method):
    result = getattr(db, method)()
    app = FastAPI()
    app.get("/plain")(lambda: result)
    app.get("/typed", response_model=type(result))(lambda: result)
    app.get("/nested", response_model=dict[str, object])(lambda: {"it": result})
    with TestClient(app) as client:
        bodies = [
            client.get("/plain").json(),
            client.get("/typed").json(),
            client.get("/nested").json()["it"],
        ]
        assert type(result).__name__ in client.get("/openapi.json").json()["components"]["schemas"]
    assert [msgspec.convert(one, type(result)) for one in bodies] == [result] * 3
