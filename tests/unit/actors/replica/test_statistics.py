"""The figures that a replica reports: in-process reads and lag."""

import asyncio
from types import SimpleNamespace

import pytest

from raylite.actors.core.replica import PublishToReaders
from raylite.actors.features.usage.meter import UsageMeter
from raylite.actors.features.usage.outbox import UsageOutbox
from raylite.actors.replica import database
from raylite.actors.replica.read_counter import ReadQueryCounter
from raylite.actors.service.responses import QueryResponder
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Unreachable
from raylite.protocol.features.usage import ReportId, StatementSample
from raylite.protocol.query import Rows, Statement, StatementMeta
from raylite.protocol.read_counts import MAX_STATEMENTS_PER_REPORT
from raylite.protocol.status import ActorStatus, with_zero_lag_if_caught_up
from raylite.router.transport import read_reports


def result(ms=0.01):
    return Rows(("n",), [(1,), (2,)], StatementMeta(ms, 0, 0, False, 0, 3, 0))


def test_reported_reads_reach_totals_histogram_and_insights():
    counter, responder = ReadQueryCounter(), QueryResponder("replica:shop:weur", "weur", primary=False)
    outbox = UsageOutbox()
    responder.usage_recorder = UsageMeter(outbox, "id", "weur", "replica")
    counter.count_query([Statement("SELECT 1")], [result(0.125)])
    counter.count_query([Statement("SELECT 2"), Statement("SELECT n FROM t")], [result(0.25), result(0.5)])
    responder.record_client_side_reads(counter.take_unreported_read_counts())
    responder.record_client_side_reads(counter.take_unreported_read_counts())
    assert (responder.overall_query_statistics.queries, responder.overall_query_statistics.rows_read) == (
        2,
        9,
    )
    assert responder.overall_query_statistics.seconds == pytest.approx(0.000875)
    (sample,) = outbox.reports(ReportId())[0].samples
    assert (sample.requests, sample.read_queries, sample.rows_read, sample.response_bytes) == (2, 3, 9, 15)
    assert [*sample.statements.values()] == [
        StatementSample(2, 0.375, 0.25, 6, 0, 4, {-12: 1, -8: 1}),
        StatementSample(1, 0.5, 0.5, 3, 0, 2, {-4: 1}),
    ]
    buckets = [value for name, value, _ in responder.metrics() if name.endswith("_bucket")]
    assert (buckets[:3], buckets[-1]) == ([1, 1, 2], 2)


def test_counter_is_bounded_and_keeps_the_totals():
    counter, responder = ReadQueryCounter(), QueryResponder("replica:shop:weur", "weur", primary=False)
    outbox = UsageOutbox()
    responder.usage_recorder = UsageMeter(outbox, "id", "weur", "replica")
    for number in range(2 * MAX_STATEMENTS_PER_REPORT):
        counter.count_query([Statement(f"SELECT c{number}")], [result()])
    counts = counter.take_unreported_read_counts()
    responder.record_client_side_reads(counts)
    assert (len(counts.totals_by_sql), outbox.reports(ReportId())[0].samples[0].read_queries) == (
        MAX_STATEMENTS_PER_REPORT + 1,
        2 * MAX_STATEMENTS_PER_REPORT,
    )
    assert (responder.overall_query_statistics.queries, responder.overall_query_statistics.rows_read) == (
        2 * MAX_STATEMENTS_PER_REPORT,
        6 * MAX_STATEMENTS_PER_REPORT,
    )


class File(SimpleNamespace):
    __hash__ = object.__hash__


def test_reporter_batches_reads_and_stops_when_idle(monkeypatch):
    monkeypatch.setattr(read_reports, "MIN_REPORT_INTERVAL_SECONDS", 0)
    file, reports = File(unreported_read_counter=ReadQueryCounter()), []

    async def call(actor, method, database_id, counts, seconds):
        reports.append(counts.queries)
        raise Unreachable(actor, "the response was lost")

    def read(reporter, count):
        for _ in range(count):
            reporter.track_replica_reader(file, "replica:shop:weur", "id")
            file.unreported_read_counter.count_query([Statement("SELECT 1")], [result()])

    async def body():
        reporter = read_reports.InProcessReadReporter(call)
        read(reporter, 100)
        for _ in range(50):
            await asyncio.sleep(0)
        assert (reports, reporter.tracked_replica_readers, len(asyncio.all_tasks())) == ([100], {}, 1)
        read(reporter, 7)
        await reporter.close()
        assert (reports, len(asyncio.all_tasks())) == ([100, 7], 1)

    asyncio.run(body())


def test_idle_replica_reports_no_lag(monkeypatch):
    now = [100.0]
    monkeypatch.setattr(database, "boottime", lambda: now[0])
    monkeypatch.setattr(database, "wall_us", lambda: 7_000_000)
    shown = database.VisibleLogPositionTracker(empty_log_bookmark("id"))
    assert shown.recent_lag_ms is None
    shown.advance(PublishToReaders(empty_log_bookmark("id"), 1_000_000))
    assert shown.recent_lag_ms == 6000
    now[0] += limits.METRICS_SECONDS + 1
    assert (shown.recent_lag_ms, shown.lag_ms) == (0, 6000)


def test_replica_at_the_bookmark_of_its_primary_has_no_lag():
    def status(actor, bookmark, lag_ms=None):
        return ActorStatus(actor, actor.partition(":")[0], "weur", 1, "", bookmark=bookmark, lag_ms=lag_ms)

    found = with_zero_lag_if_caught_up(
        [
            status("primary:shop", "2"),
            status("replica:shop:weur", "2", 6672.5),
            status("replica:shop:apac", "1", 80.0),
            status("primary:opening", ""),
            status("replica:opening:weur", "2", 5.0),
        ]
    )
    assert [one.lag_ms for one in found] == [None, 0, 80, None, 5]
