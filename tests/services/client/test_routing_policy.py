"""When a program's routing policy runs."""

import pytest
from tests.support.waiting import wait_until

import raylite

CALLS = []


class Counts:
    def rank(self, caller_region, candidates):
        CALLS.append(caller_region)
        return candidates

    def __setstate__(self, state):
        CALLS.append("loaded")

    def __getstate__(self):
        return True


@pytest.mark.slow
def test_only_a_sessions_read_runs_the_policy():
    CALLS.clear()
    with raylite.local():
        db = raylite.connect("shop", create=True)
        raylite.set_routing_policy(Counts())
        wait_until(lambda: CALLS)
        db.exec("CREATE TABLE t (n)")
        for _ in range(3):  # a read that has been fast takes another path
            db.with_session().execute("INSERT INTO t VALUES (1)")
            db.with_session("first-primary").execute("SELECT * FROM t")
            db.execute("SELECT * FROM t")
        with db.transaction() as tx:
            tx.execute("DELETE FROM t")
        assert {*CALLS} == {"loaded"}
        db.with_session().execute("SELECT * FROM t")
        assert {*CALLS} == {"loaded", db.region}
