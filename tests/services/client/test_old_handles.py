"""A handle of a deleted database never reaches a later database with the same name."""

from datetime import UTC, datetime

import pytest

import raylite
from raylite.client.process import process
from raylite.protocol.operations import SetReadReplication
from raylite.router.background import background
from raylite.runtime.ports.registry import LookUp


@pytest.fixture(scope="module")
def old():
    with raylite.local():
        old = raylite.connect("shop", create=True)
        session = old.with_session()
        session.execute("CREATE TABLE t (n)")
        database_id = old.info().database_id
        raylite.delete_database("shop")
        raylite.connect("shop", create=True).exec("CREATE TABLE t (n)")
        yield old, database_id, session.bookmark


CALLS = {
    "fetch_database_info": lambda db, _: db.info(),
    "set_placement": lambda db, _: db.set_placement("dedicated"),
    "bookmark_at_time": lambda db, _: db.at(datetime.now(UTC)),
    "restore": lambda db, bookmark: db.restore(bookmark),
    "fork": lambda db, _: db.fork("copy"),
    "verify": lambda db, _: db.verify(),
    "relocate": lambda db, _: db.set_durability("region"),
    "set_limits": lambda db, _: db.set_limits(read_only=True),
    "usage": lambda db, _: db.usage(),
    "set_read_replication": lambda db, _: db.set_read_replication(False),
    "span": lambda db, _: db.span(),
}


@pytest.mark.slow
@pytest.mark.parametrize("method", CALLS)
def test_administrative_call_compares_the_id(old, method):
    db, _, bookmark = old
    with pytest.raises(raylite.DatabaseNotFound, match="shop"):
        CALLS[method](db, bookmark)
    assert raylite.connect("shop").info().placement == "auto"


def test_change_of_replication_compares_the_id(old):
    _, database_id, _ = old
    with pytest.raises(raylite.DatabaseNotFound):
        background.run(
            process.peers.registry.perform(
                SetReadReplication("disabled", database="shop", database_id=database_id)
            )
        )
    assert background.run(process.peers.registry.perform(LookUp("shop"), seconds=60)).replication == "auto"


@pytest.mark.slow
def test_import_and_export_compare_the_id(old, tmp_path):
    db, _, _ = old
    (tmp_path / "in.sql").write_text("INSERT INTO t VALUES (1);")
    with pytest.raises(raylite.DatabaseNotFound):
        db.import_file(tmp_path / "in.sql")
    with pytest.raises(raylite.DatabaseNotFound):
        db.export(tmp_path / "out.sql")
    assert raylite.connect("shop").execute("SELECT * FROM t").rows == []
