"""The actors of a whole system log what happens to a database."""

import json
import logging
import time

import pytest

import raylite
from raylite.protocol import limits


@pytest.fixture
def logged(monkeypatch, caplog):
    """Return a function that waits for an event, and returns the texts of all such events."""
    monkeypatch.setattr(limits, "METRICS_SECONDS", 0.05)
    monkeypatch.setattr(limits, "LOG_SUMMARY_SECONDS", 0.2)
    caplog.set_level(logging.INFO, "raylite")

    def texts(event, **fields):
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            events = [json.loads(one.message) for one in caplog.records if one.name.startswith("raylite.")]
            if found := [one["text"] for one in events if one.items() >= {"event": event, **fields}.items()]:
                return found
            time.sleep(0.02)
        pytest.fail(f"no {event} in {caplog.text}")

    raylite.local(placement="shared")
    yield texts
    raylite.shutdown()


def test_log_has_the_history_of_a_database_without_its_values(logged, caplog, monkeypatch):
    shop = raylite.connect("shop", create=True)
    shop.exec("CREATE TABLE t (a)")
    assert "epoch 1" in logged("opened", database="shop")[0]
    before = shop.span().newest
    with monkeypatch.context() as patch:
        patch.setattr(limits, "SLOW_QUERY_SECONDS", 0)
        shop.execute("INSERT INTO t VALUES ('a secret'), (?)", ["a secret"])
        with pytest.raises(raylite.StatementError):
            shop.execute("SELECT 'it's a secret'")
    assert logged("slow query", database="shop")[0].endswith("in SQLite: INSERT INTO t VALUES (?), (?)")
    assert logged("busiest")[0].startswith("primary:shop, ")
    assert "wrote" in "".join(logged("last minute", role="host"))
    assert "fsync" in logged("last minute", role="follower")[0]
    assert shop.restore(before).undo in logged("restored", database="shop")[0]
    shop.set_placement("dedicated")
    assert "to its own actor" in logged("moved", database="shop")[0]
    assert logged("moving", database="shop")
    assert "secret" not in caplog.text


def test_reads_of_the_catalogue_alone_cause_no_summary(logged, caplog):
    raylite.create_database("shop")
    logged("last minute", role="registry")
    for _ in range(10):
        caplog.clear()
        raylite.list_databases()
        time.sleep(3 * limits.LOG_SUMMARY_SECONDS)
        if not caplog.records:
            return
    pytest.fail(caplog.text)


def test_sql_of_a_database_in_a_jurisdiction_is_not_logged(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(limits, "SLOW_QUERY_SECONDS", 0)
    caplog.set_level(logging.INFO, "raylite")
    with raylite.local(tmp_path / "data", settings={"jurisdictions": f"eu=local@{tmp_path}/eu"}):
        raylite.create_database("bound", jurisdiction="eu")
        raylite.connect("bound").execute("SELECT 1 AS confined")
        raylite.connect("free", create=True).execute("SELECT 1 AS anywhere")
    assert "anywhere" in caplog.text
    assert "confined" not in caplog.text
