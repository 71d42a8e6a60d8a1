"""What is told of an actor: a histogram that Prometheus reads, and every metric in the documents."""

from __future__ import annotations

import json
import re
from pathlib import Path

import msgspec
import pytest

from raylite.actors.service import responses
from raylite.actors.service.metrics import MetricSample, collect_actor_metrics
from raylite.actors.service.responses import QueryResponder
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error, Overloaded, StatementError
from raylite.protocol.metrics import METRIC_INFO_BY_NAME
from raylite.protocol.query import (
    Answer,
    Failure,
    Mode,
    Query,
    Rows,
    Statement,
    StatementMeta,
)
from raylite.protocol.sql.fingerprints import replace_literals_with_placeholders
from raylite.protocol.status import ActorStatus

MARK = Bookmark(3, 14, b"four", bytes(12))
ASKED = Query("id", Mode.RUN, (Statement("SELECT n FROM t WHERE n = 1"),), "", 1.0)
PRIMARY = ActorStatus(
    "primary:shop", "primary", "weur", 1, "open", 3, str(MARK), None, 4120, 0, 1, 3, ("no quorum",), "", 7.0
)
REPLICA = ActorStatus("replica:shop:apac", "replica", "apac", 1, "serving", lag_ms=250.0)
FOLLOWER = ActorStatus("follower:0", "follower", "weur", 1, "storing", databases=9)
HOST = ActorStatus("host:weur:0", "host", "weur", 1, "serving", lag_ms=0.0, databases=9, capacity=1000)


def execution(
    read: int | None = None, written: int | None = None, error: Error | None = None
) -> ExecutionResult:
    results = [] if error else [Rows((), [], StatementMeta(0.0, 0, 0, False, 0, read, written))]
    return ExecutionResult(results, wrote=bool(written), error=error)


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> QueryResponder:
    """Has answered queries that took 0.2 ms, 3 ms and 200 s, refused one, and was asked a wrong one."""
    monkeypatch.setattr(responses, "boottime", lambda: 1000.0)
    served = QueryResponder("primary:shop", "weur", primary=True)
    answer = served.build_response(ASKED, execution(read=5), MARK, 1000 - 0.0002)
    assert isinstance(answer, Answer)
    assert answer.bookmark == str(MARK)
    served.build_response(ASKED, execution(read=1, written=2), MARK, 1000 - 0.003)
    assert isinstance(
        served.build_response(ASKED, execution(error=StatementError("no such table")), MARK, 1000 - 0.004),
        Failure,
    )
    assert isinstance(
        served.build_response(ASKED, execution(error=Overloaded("cold storage", 9)), MARK, 900), Failure
    )
    served.build_response(ASKED, execution(), MARK, 800)
    return served


def told(status: ActorStatus, served: QueryResponder) -> dict[tuple[str, str], float]:
    return {(name, tags.get("le", "")): value for name, value, tags in collect_actor_metrics(status, served)}


def test_queries_rows_and_errors_are_counted(served: QueryResponder) -> None:
    found = told(PRIMARY, served)
    names = ("queries", "errors", "refused", "rows_read", "rows_written")
    assert [found[f"raylite_{name}_total", ""] for name in names] == [4, 1, 1, 6, 2]
    assert found["raylite_followers_missing", ""] == 2
    assert found["raylite_problems", ""] == 1


def test_latency_is_a_cumulative_histogram(served: QueryResponder) -> None:
    found = told(PRIMARY, served)
    buckets = [(float(bound), count) for (name, bound), count in found.items() if name.endswith("_bucket")]
    assert buckets == sorted(buckets)
    assert buckets[0][0] == pytest.approx(2**-12, rel=1e-5)
    below_2_ms, below_a_minute, all_of_them = [1] * 4, [2] * 15, [3]
    assert [count for _, count in buckets] == below_2_ms + below_a_minute + all_of_them
    assert buckets[-1] == (float("inf"), found["raylite_query_seconds_count", ""])
    assert found["raylite_query_seconds_sum", ""] == pytest.approx(200.0032)


@pytest.mark.parametrize(
    ("text", "plain"),
    [
        ("SELECT a FROM t1 WHERE b = 5 AND c = 'it''s 5'", "SELECT a FROM t1 WHERE b = ? AND c = ?"),
        ("SELECT x'00ff', 1.5e3, .5, \"col 7\", [9], `8`", 'SELECT ?, ?, ?, "col 7", [9], `8`'),
        ("SELECT ?1, :a2, @b3, $c4, a.b5 LIMIT 10", "SELECT ?1, :a2, @b3, $c4, a.b5 LIMIT ?"),
    ],
)
def test_texts_with_other_values_are_the_same(text: str, plain: str) -> None:
    assert replace_literals_with_placeholders(text) == plain


def metrics() -> list[MetricSample]:
    return [
        one
        for status in (PRIMARY, REPLICA, FOLLOWER, HOST, msgspec.structs.replace(PRIMARY, backup_seconds=1.0))
        for one in collect_actor_metrics(status, QueryResponder("", "", primary=False))
    ]


def test_a_name_always_has_the_same_tags() -> None:
    tags: dict[str, set[str]] = {}
    for name, _, given in metrics():
        assert tags.setdefault(name, set(given)) == set(given)


def test_metrics_table_describes_exactly_the_reported_metrics() -> None:
    assert {name for name, _, _ in metrics()} == set(METRIC_INFO_BY_NAME)


def test_the_dashboard_asks_for_every_metric_and_no_other() -> None:
    dashboard = json.loads((Path(__file__).parents[4] / "docs/monitoring/grafana.json").read_text())
    asked = " ".join(target["expr"] for panel in dashboard["panels"] for target in panel["targets"])
    unasked = {"raylite_query_seconds_sum", "raylite_query_seconds_count"}
    assert set(re.findall(r"ray_(raylite_\w+)", asked)) == {name for name, _, _ in metrics()} - unasked


def test_alerts_ask_for_metrics_that_there_are_and_say_what_to_do() -> None:
    rules = (Path(__file__).parents[4] / "docs/monitoring/alerts.yml").read_text()
    assert set(re.findall(r"ray_(raylite_\w+)", rules)) <= {name for name, _, _ in metrics()}
    manual = (Path(__file__).parents[4] / "docs/operations/monitoring.md").read_text()
    assert set(re.findall(r"alert: (\w+)", rules)) == set(
        re.findall(r"^\| `(Raylite\w+)` \|", manual, re.MULTILINE)
    )


def test_summary_covers_only_the_work_since_the_previous_one(served):
    status = msgspec.structs.replace(PRIMARY, work=served.overall_query_statistics)
    assert served.summarize_recent_work(status).startswith("4 queries, 1 failed, 1 refused, 2 slow, mean ")
    assert served.summarize_recent_work(status) == ""
    served.build_response(ASKED, execution(), MARK, 1000 - 0.003)
    assert (
        served.summarize_recent_work(status) == f"1 query, mean 3.00 ms, 99% under 3.91 ms, bookmark {MARK}"
    )


def test_replica_that_only_applies_entries_has_a_summary():
    responder = QueryResponder(REPLICA.actor, "apac", primary=False)
    status = msgspec.structs.replace(REPLICA, bookmark="new")
    assert [responder.summarize_recent_work(status) for _ in range(2)] == ["bookmark new, lag 250 ms", ""]


@pytest.mark.parametrize("may_log_sql", [True, False])
def test_guests_of_a_host_share_a_limit_on_slow_query_lines(caplog, may_log_sql):
    caplog.set_level("INFO", "raylite")
    host = QueryResponder(HOST.actor, "weur", primary=False)
    for number in range(30):
        guest = QueryResponder(f"primary:tenant-{number}", "weur", primary=True)
        guest.share_statistics_with_host_actor(host)
        guest.may_log_sql = may_log_sql
        guest.build_response(ASKED, execution(), MARK, responses.boottime() - 2)
    assert (caplog.text.count("slow query"), "SELECT" in caplog.text) == (10, may_log_sql)
    assert "30 slow" in host.summarize_recent_work(HOST)
