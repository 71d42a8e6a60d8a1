"""The bounds of usage, in an actor's memory and in the catalogue."""

import asyncio
from contextlib import closing
from itertools import count

import apsw
import pytest
from tests.support.catalogue_database import CatalogueDatabase

from raylite.actors.features.usage import meter
from raylite.actors.features.usage.outbox import UsageOutbox
from raylite.actors.migrations.catalogue import MIGRATIONS, migrate
from raylite.actors.migrations.restricted_sql import erase_restricted_sql
from raylite.actors.registry.usage import sizes
from raylite.actors.registry.usage.queries import build_statement
from raylite.actors.registry.usage.store import MERGE_STATEMENT, erase_usage, prune, store_report
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed
from raylite.protocol.features.usage import (
    Junction,
    ReportId,
    StatementSample,
    UsageQuery,
    UsageReport,
    UsageSample,
    statement_label,
)
from raylite.protocol.jurisdictions import Jurisdiction
from raylite.protocol.operations import ListSizes
from raylite.protocol.query import Rows, Statement, StatementMeta

HOUR, DAY = 3600, 86400
NOW = 100 * DAY + 5 * HOUR
numbers = count(1)
IN_EU = "1" * 18 + Jurisdiction("eu", (), "").id_suffix


@pytest.fixture
def catalogue(tmp_path):
    database = CatalogueDatabase(tmp_path / "catalogue")
    asyncio.run(database.catalogue.migrate())
    yield database.catalogue
    database.engine.close()


def store(catalogue, hour, number=None, database="id", **ms_by_sql):
    statements = {sql: StatementSample(1, ms) for sql, ms in ms_by_sql.items()}
    sample = UsageSample(
        database, hour, "enam", "primary", requests=1, ms_histogram={4: 1}, statements=statements
    )
    asyncio.run(
        store_report(catalogue, UsageReport(ReportId("source", number or next(numbers)), [sample]), NOW, 0)
    )


def read(catalogue, dataset, *columns):
    return asyncio.run(
        catalogue.run_statements(build_statement(UsageQuery(dataset, None, Junction(), columns), NOW))
    )


def test_repeated_and_delayed_reports_are_stored_once(catalogue):
    for number in (1, 1, 2, 1, 2):
        store(catalogue, NOW, number)
    assert read(catalogue, "hours", "requests") == [(2,)]


def test_usage_expires_after_31_days_and_cannot_be_in_the_future(catalogue):
    for hour in (69 * DAY - HOUR, 69 * DAY, 900 * DAY):
        store(catalogue, hour, a=1)
    asyncio.run(prune(catalogue, NOW))
    for table in ("usage_hours", "usage_statements"):
        assert asyncio.run(catalogue.run_statement(f"SELECT hour FROM {table}")) == [(69 * DAY,), (NOW,)]


def test_full_table_merges_the_oldest_hours_and_keeps_the_totals(catalogue, monkeypatch):
    monkeypatch.setattr(limits, "USAGE_HOUR_ROWS", 4)
    for day in (98, 99):
        for hour in (1, 2, 3):
            store(catalogue, day * DAY + hour * HOUR)
    asyncio.run(prune(catalogue, NOW))
    assert read(catalogue, "hours", "hour", "requests", "ms_P50") == [
        (98 * DAY, 3, 2),
        *((99 * DAY + hour * HOUR, 1, 2) for hour in (1, 2, 3)),
    ]


def test_costliest_statements_are_kept(catalogue, monkeypatch):
    monkeypatch.setattr(limits, "USAGE_STATEMENTS_PER_HOUR", 2)
    monkeypatch.setattr(limits, "USAGE_STATEMENT_ROWS", 2)
    store(catalogue, NOW - DAY, a=5, b=3)
    store(catalogue, NOW - DAY, b=3, c=4)
    store(catalogue, NOW - HOUR, d=9)
    assert read(catalogue, "statements", "sql", "ms") == [("a", 5), ("b", 6), ("d", 9)]
    asyncio.run(prune(catalogue, NOW))
    assert read(catalogue, "statements", "sql") == [("b",), ("d",)]


def test_erasure_removes_former_ids_too_and_outlasts_late_reports(catalogue):
    def report(hours):
        samples = [
            UsageSample(one, hour, "enam", "primary", resized_us=1, statements={"a": StatementSample(1)})
            for one in ("erased", "former", "other")
            for hour in hours
        ]
        asyncio.run(store_report(catalogue, UsageReport(ReportId("source", next(numbers)), samples), NOW, 1))

    former = (
        "INSERT INTO former (id, name, region, replication, became) VALUES ('former', '', '', '', 'erased')"
    )
    asyncio.run(catalogue.run_statement(former))
    report(range(NOW - 60 * HOUR, NOW, HOUR))
    for _ in range(2):
        asyncio.run(erase_usage(catalogue, "erased", NOW))
        asyncio.run(prune(catalogue, NOW))
        report([NOW])
        for table, rows in (("usage_hours", 61), ("usage_statements", 61), ("usage_sizes", 1)):
            found = asyncio.run(catalogue.run_statement(f"SELECT id, count(*) FROM {table} GROUP BY id"))
            assert found == [("other", rows)]


@pytest.mark.parametrize("most_ids_to_seek", [0, 1000])
def test_databases_are_ranked_by_their_usage_in_a_period(catalogue, monkeypatch, most_ids_to_seek):
    def ranked(order, **options):
        listing = ListSizes(order=order, descending=True, with_usage=True, **options)
        found = asyncio.run(sizes.list_sizes(catalogue, listing, NOW)).databases
        return [(one.name, one.usage.requests, one.usage.mean_ms, one.usage.p95_ms) for one in found]

    monkeypatch.setattr(sizes, "_MAX_IDS_TO_SEEK", most_ids_to_seek)
    columns = "id, name, region, replicas, replication, created_us"
    for name in ("idle", "spiky", "steady"):
        asyncio.run(
            catalogue.run_statement(f"INSERT INTO databases ({columns}) VALUES (?1, ?1, '', '', '', 0)", name)
        )
    samples = [
        UsageSample("steady", NOW, "enam", "primary", requests=100, ms=800, ms_histogram={12: 100}),
        UsageSample("spiky", NOW, "enam", "primary", requests=9, ms=9, ms_histogram={0: 9}),
        UsageSample("spiky", NOW - DAY, "weur", "replica", requests=1, ms=32, ms_histogram={20: 1}),
        UsageSample("deleted", NOW, "enam", "primary", requests=999, ms=9999, ms_histogram={40: 999}),
    ]
    asyncio.run(store_report(catalogue, UsageReport(ReportId("source", 1), samples), NOW, 0))
    steady, spiky, idle = ("steady", 100, 8, 8), ("spiky", 10, 4.1, 32), ("idle", 0, 0, 0)
    assert ranked("mean_ms") == ranked("query_seconds") == ranked("name") == [steady, spiky, idle]
    assert ranked("p95_ms") == [spiky, steady, idle]
    assert ranked("p95_ms", limit=1, offset=1) == [steady]
    assert ranked("requests", pattern="*i*") == [spiky, idle]
    assert ranked("p95_ms", since="1970-04-11T05:30:00Z") == [steady, ("spiky", 9, 1, 1), idle]


def run(counter, sql="SELECT 1", ms=1.0):
    counter.record_request([Statement(sql)], [Rows((), [], StatementMeta(ms, 0, 0, False, 0, 3, 0))], ms)


def test_meter_keeps_the_totals_and_the_costliest_of_many_statements():
    counter = meter.UsageMeter(outbox := UsageOutbox(), "id", "enam", "primary")
    for number in range(1000):
        run(counter, f"SELECT costly + {number}", 5.0)
        run(counter, f"SELECT c{number}")
    (sample,) = outbox.reports(ReportId())[0].samples
    assert (sample.read_queries, sample.rows_read) == (2000, 6000)
    assert sample.statements["SELECT costly + ?"] == StatementSample(
        1000, 5000.0, 5.0, 3000, ms_histogram={9: 1000}
    )
    assert len(sample.statements) <= 2 * limits.USAGE_STATEMENTS_PER_HOUR


def test_outbox_keeps_the_newest_hours_until_they_are_confirmed(monkeypatch):
    monkeypatch.setattr(limits, "UNSTORED_USAGE_SAMPLES", 2)
    counter = meter.UsageMeter(outbox := UsageOutbox(), "id", "enam", "primary")
    for now in (10, HOUR, 2 * HOUR - 1, 2 * HOUR):
        for clock in ("boottime", "wall_seconds"):
            monkeypatch.setattr(meter, clock, lambda now=now: now)
        run(counter)
    (report,) = outbox.reports(ReportId())
    assert [(one.hour, one.requests) for one in report.samples] == [(HOUR, 2), (2 * HOUR, 1)]
    assert outbox.reports(ReportId("an earlier process", 9)) == [report]
    assert outbox.reports(report.id) == []


def test_outbox_repeats_a_report_whose_response_was_lost():
    counter = meter.UsageMeter(outbox := UsageOutbox(), "id", "enam", "primary")
    run(counter)
    (stored,) = outbox.reports(ReportId())
    run(counter)
    (lost,) = outbox.reports(stored.id)
    assert outbox.reports(stored.id) == [lost]


def test_late_report_of_a_former_primary_does_not_replace_the_size(catalogue):
    for source, size, resized_us in (("new", 4096, 2), ("former", 8192, 1)):
        sample = UsageSample("id", NOW, "enam", "primary", last_size=size, resized_us=resized_us)
        asyncio.run(store_report(catalogue, UsageReport(ReportId(source, 1), [sample]), NOW, 3))
    assert read(catalogue, "hours", "latest_size") == [(4096,)]


def test_outbox_reports_only_labels_for_a_database_in_a_jurisdiction():
    outbox = UsageOutbox()
    for database in (IN_EU, "id"):
        run(meter.UsageMeter(outbox, database, "weur", "primary"), f"SELECT 1 AS of_{database}")
    bound, free = outbox.reports(ReportId())[0].samples
    text = f"SELECT ? AS of_{IN_EU}"
    assert ([*bound.statements], [*free.statements]) == ([statement_label(text)], ["SELECT ? AS of_id"])
    assert outbox.statement_texts([*bound.statements, "unknown"]) == {statement_label(text): text}


def test_upgrade_erases_the_stored_text_of_a_jurisdiction_and_keeps_its_figures(tmp_path):
    database = CatalogueDatabase(tmp_path / "old")
    catalogue, kept, expired = database.catalogue, "SELECT sécret FROM t", "SELECT sécret " * 500
    asyncio.run(migrate(catalogue.run_statements, MIGRATIONS[:8]))
    for row in ((NOW, "id", "SELECT free", 1), (NOW, IN_EU, kept, 2), (0, IN_EU, expired, 3)):
        hour = "INSERT INTO usage_hours (hour, id, region, role) VALUES (?, ?, 'enam', 'primary')"
        statement = "INSERT INTO usage_statements VALUES (?, ?, 'enam', 'primary', ?, 1, ?, 0, 0, 0, 0)"
        asyncio.run(catalogue.run_statements(Statement(hour, row[:2]), Statement(statement, row)))
    asyncio.run(prune(catalogue, NOW))
    asyncio.run(catalogue.migrate())
    store(catalogue, NOW, database=IN_EU, **{statement_label(kept): 4})
    asyncio.run(erase_restricted_sql(catalogue.run_statements, MERGE_STATEMENT))
    assert read(catalogue, "statements", "sql", "ms") == [(statement_label(kept), 6), ("SELECT free", 1)]
    database.refusal = NotAllowed("a second VACUUM", "")
    asyncio.run(erase_restricted_sql(catalogue.run_statements, MERGE_STATEMENT))
    database.engine.close()
    with closing(apsw.Connection(str(tmp_path / "old"))) as connection:
        pages = connection.serialize("main")
    assert b"SELECT free" in pages
    assert "sécret".encode() not in pages


def test_statement_without_a_histogram_counts_with_its_average(catalogue):
    store(catalogue, NOW, old=32.0)
    assert read(catalogue, "statements", "sql", "ms_P50") == [("old", 32.0)]
