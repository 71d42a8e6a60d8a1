"""A restricted database on real Ray nodes, each with its own disk."""

import pytest
from tests.support.marked_rows import MARKER, files_with_marker, filled
from tests.support.several_nodes import SeveralNodes

import raylite


@pytest.mark.parametrize("placement", ["dedicated", "shared"])
def test_no_file_outside_has_the_marker_after_forks_a_lost_node_a_drain_and_a_backup(tmp_path, placement):
    settings = {"jurisdictions": f"eu=weur@{tmp_path}/eu", "placement": placement}
    cluster = SeveralNodes(tmp_path, "acdfb", cold=str(tmp_path / "cold"), settings=settings)
    ids = {name: node.node_id for name, node in cluster._nodes.items()}

    def home():
        return cluster.where(db.info().host or "primary:shop")

    def write(database):
        session = database.with_session()
        session.execute("INSERT INTO t VALUES (?)", (MARKER,), timeout=120)
        return session.prepare("SELECT count(*) AS n FROM t").first("n", timeout=120)

    try:
        db = filled("shop", allowed_regions=["weur"])
        assert (db.info().region, db.info().replicas, db.info().survives.nodes) == ("weur", ("weur",), 1)
        assert write(db.fork("copy").fork("second")) == 2
        cluster.lose(lost := home())
        assert write(db) == 2
        raylite.drain_node(ids[lost], timeout=150)
        raylite.drain_node(ids[home()], timeout=150)
        assert write(db) == 3
        with pytest.warns(RuntimeWarning, match="fewer than three nodes"):
            raylite.connect("late", create=True, jurisdiction="eu")
        assert [
            one["name"]
            for one in cluster.command("backup", str(tmp_path / "backup"), "--exclude-jurisdiction=eu")
        ] == ["_registry"]
        with pytest.raises(AssertionError, match="outside"):
            cluster.command("backup", str(tmp_path / "refused"), "--jurisdiction", "eu")
        with pytest.raises(raylite.Error, match="must stay in weur"):
            raylite.drain_node(ids[last := home()], timeout=20)
        assert write(db) == 4
        cluster.lose(last)
        with pytest.raises(raylite.Error):
            db.execute("SELECT * FROM t", timeout=20)
        cluster.add(last)
        assert write(db) == 5
        assert {path.relative_to(tmp_path).parts[0] for path in files_with_marker(tmp_path)} == {
            "c",
            "d",
            "f",
            "eu",
        }
    finally:
        cluster.stop()
