from itertools import islice

import pytest
from tests.support.http_server import new_token, serving_gateway

import raylite
from raylite.protocol.query import RayliteGeneratedSql


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_a_read_token_cannot_lift_lowered_limits_but_follows_the_feed():
    with raylite.local(settings={"result_rows": 5}), serving_gateway() as base:
        direct = raylite.connect("shop", create=True)
        direct.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)")
        direct.enable_changes("t")
        for number in range(20):
            direct.execute("INSERT INTO t VALUES (?)", [number])
        own = RayliteGeneratedSql("SELECT id FROM t")
        with raylite.connect(f"{base}/db/shop", token=new_token("writer", "write")) as db:
            assert len(db.prepare(own).raw()) == 20
        with raylite.connect(f"{base}/db/shop", token=new_token("reader", "read")) as db:
            with pytest.raises(raylite.LimitExceeded):
                db.prepare(own).raw()
            with db.changes() as feed:
                assert [one.new["id"] for one in islice((one for one in feed if one.op == "insert"), 20)] == [
                    *range(20)
                ]
