"""Hosted databases, change feeds and vector indexes keep working after an upgrade. See `write_features.py`."""

import pytest
from tests.releases.stored import FIXTURES, unpack
from tests.releases.write_features import TENANTS, VECTORS, vector

import raylite

pytestmark = pytest.mark.slow


@pytest.fixture(params=sorted(path.parent.name for path in FIXTURES.glob("*/features.tar.xz")))
def expected(request, tmp_path):
    """What the release noted about its data, on which the current code is running."""
    noted = unpack(request.param, "features", tmp_path)
    with raylite.local(tmp_path):
        yield noted


def test_hosted_databases_keep_their_rows_and_placement(expected):
    for number in range(TENANTS):
        tenant = raylite.connect(f"tenant-{number}")
        tenant.execute("INSERT INTO t VALUES (2, 'new')")
        assert tenant.prepare("SELECT v FROM t ORDER BY id").raw() == [["é"], [str(number)], ["new"]]
        assert not tenant.verify().problems
    assert raylite.connect("template").prepare("SELECT v FROM t").raw() == [["é"]]
    hosted, dedicated = tenant.info(), raylite.connect("shop").info()
    assert (hosted.placement, bool(hosted.host)) == ("shared", True)
    assert (dedicated.placement, dedicated.host) == ("dedicated", "")


def test_feed_continues_from_a_stored_cursor(expected):
    shop, last = raylite.connect("shop"), {"id": 2, "v": "last"}
    assert shop.at(expected["bookmark"]).prepare("SELECT * FROM t").raw() == [[1, 2.5]]
    shop.set_change_retention(keep_seconds=10**9)  # the stored changes are as old as their release
    shop.execute("DELETE FROM t WHERE id = 2")
    assert [(one.op, one.old, one.new) for one in shop.changes(after=expected["cursor"], follow=False)] == [
        ("update", {"id": 1, "v": b"\0\xff"}, {"id": 1, "v": 2.5}),
        ("insert", None, last),
        ("delete", last, None),
    ]


def test_vector_index_stays_trained_and_finds_old_and_new_rows(expected):
    search = raylite.connect("search")
    (index,) = search.vector_indexes()
    assert (index.trained_rows, index.recall, index.metric) == (VECTORS, expected["recall"], "l2")
    assert (index.building, index.problem) == (False, "")
    search.execute("INSERT INTO e VALUES (?, ?)", [VECTORS + 1, vector(VECTORS + 1)])
    for number in (77, VECTORS, VECTORS + 1):
        assert search.vector_search("e", "x", vector(number), k=1)[0]["id"] == number
