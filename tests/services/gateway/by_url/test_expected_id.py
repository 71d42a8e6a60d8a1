"""An operation by URL acts on the id that the client knows, also if the name passes on while the request travels."""

from itertools import count

import pytest
from tests.support.http_server import local_gateway

import raylite
from raylite.client.catalogue import choose_admin
from raylite.client.moments import parse_time_us
from raylite.protocol import operations as ops
from raylite.router.background import background

_numbers = count()


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        yield made


@pytest.fixture
def send(gateway, monkeypatch):
    monkeypatch.setenv("RAYLITE_TOKEN", gateway[1]["admin"])
    admin, _ = choose_admin(gateway[0])
    return lambda operation: background.run(admin.send(operation))


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        (ops.DeleteDatabase, ()),
        (ops.EraseDatabase, ()),
        (ops.RenameDatabase, ("stolen",)),
        (ops.SetLimits, ({"read_only": True},)),
        (ops.SetReadReplication, ("disabled",)),
        (ops.Fork, ("copy",)),
        (ops.CreateToken, ("leak", "admin")),
        (ops.RevokeToken, ("admin",)),
    ],
)
def test_name_that_has_passed_on_is_refused(send, kind, arguments):
    name = f"tenant-{next(_numbers)}"
    seen = raylite.create_database(name).database_id
    raylite.rename_database(name, f"former-{name}")
    before = raylite.create_database(name)
    with pytest.raises(raylite.DatabaseNotFound):
        send(kind(*arguments, database=name, database_id=seen))
    after = raylite.connect(name).info()
    assert (after.database_id, after.limits, after.replication) == (before.database_id, before.limits, "auto")


@pytest.mark.slow
def test_erasure_of_a_deleted_id_spares_the_undeleted_database(send):
    db = raylite.connect("returned", create=True)
    db.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
    seen = db.info().database_id
    raylite.delete_database("returned")
    current = raylite.undelete_database("returned").database_id
    with pytest.raises(raylite.DatabaseNotFound):
        send(ops.EraseDatabase(database=seen, database_id=seen))
    assert raylite.connect("returned").execute("SELECT n FROM t").rows == [(1,)]
    raylite.delete_database("returned")
    with pytest.raises(raylite.DatabaseNotFound):
        send(ops.EraseDatabase(database=seen, database_id=seen))
    assert send(ops.EraseDatabase(database=current, database_id=current)).name == "returned"


def test_revocation_spares_a_token_that_has_replaced_the_listed_one(send):
    def created_ms(token):
        return parse_time_us(token.created) // 1000

    first = second = raylite.create_token("rotated", "read")
    while second.created == first.created:
        second = raylite.create_token("rotated", "read", replace=True)
    with pytest.raises(raylite.NotAllowed, match="revoked or replaced"):
        send(ops.RevokeToken("rotated", created_ms(first)))
    send(ops.RevokeToken("rotated", created_ms(second)))
    assert "rotated" not in [one.name for one in raylite.list_tokens()]
