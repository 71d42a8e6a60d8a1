"""`raylite.query_all` with real Ray Data tasks."""

import pytest

import raylite
from raylite.client.catalogue import delete_database
from raylite.integrations.ray_data import fan_out


@pytest.mark.filterwarnings("ignore::DeprecationWarning:ray")
def test_query_over_several_databases_returns_one_typed_dataset(system, monkeypatch):
    monkeypatch.setattr(fan_out, "MIN_DATABASES_PER_TASK", 1)
    values = {"fan-a": None, "fan-b": 2, "fan-c": 2.5}
    for name, value in values.items():
        database = raylite.connect(name, create=True, placement="shared")
        database.exec("CREATE TABLE t (v)")
        database.prepare("INSERT INTO t VALUES (?)").bind(value).run()
    try:
        found = raylite.query_all("fan-*", "SELECT v FROM t", parallelism=2, num_cpus=0.1)
        assert {row["database"]: row["v"] for row in found.take_all()} == values
        empty = raylite.query_all("fan-*", "SELECT v FROM t WHERE 0", parallelism=1, num_cpus=0.1)
        assert (empty.count(), empty.columns()) == (0, ["database", "v"])
        with pytest.raises(raylite.StatementError, match=r"read-only.*database 'fan-"):
            raylite.query_all("fan-*", "DELETE FROM t", parallelism=1, num_cpus=0.1)
    finally:
        for name in values:
            delete_database(name)
