"""D1's GraphQL analytics, over a known history."""

import json
import re
import time
import urllib.error
import urllib.request
import uuid
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import graphql
import pytest
from tests.support.http_server import local_gateway, new_token

import raylite
from raylite.actors.features.usage import meter
from raylite.actors.features.usage.outbox import UsageOutbox
from raylite.actors.registry.usage.store import store_report
from raylite.client.process import process
from raylite.protocol import limits
from raylite.protocol.features.usage import ReportId
from raylite.protocol.query import Rows, Statement, StatementMeta
from raylite.router.background import background

START = (int(time.time()) // 86400 - 3) * 86400
ANALYTICS, QUERIES, STORAGE = (f"d1{name}AdaptiveGroups" for name in ("Analytics", "Queries", "Storage"))
HISTORY = [  # database, hour, region, role, size, SQL, rows written, the time of each request
    ("shop", 1, "enam", "primary", 8192, "INSERT INTO t VALUES (1)", 2, [4] * 3),
    ("shop", 1, "weur", "replica", 0, "SELECT 1", 0, range(1, 51)),
    ("shop", 1, "weur", "replica", 0, "SELECT 2", 0, range(51, 98)),
    ("shop", 26, "enam", "primary", 40960, "DELETE FROM t", 6, [16]),
    ("blog", 2, "enam", "primary", 4096, "SELECT * FROM posts", 0, [1] * 5),
]


def at(hours):
    return datetime.fromtimestamp(START + 3600 * hours, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


DAY_1, DAY_2 = at(0)[:10], at(24)[:10]


@pytest.fixture(scope="module")
def api():
    with local_gateway() as (url, tokens), pytest.MonkeyPatch.context() as patch:
        ids = {name: raylite.connect(name, create=True).info().database_id for name in ("shop", "blog")}
        catalogue = process.in_process_backend.local_system._actors_by_name["registry"]._catalogue
        outbox, meters = UsageOutbox(), {}
        for name, hour, region, role, size, sql, written, times in HISTORY:
            patch.setattr(meter, "wall_seconds", lambda hour=hour: START + 3600 * hour)
            one = meters.setdefault((name, role), meter.UsageMeter(outbox, ids[name], region, role))
            one.record_size(size)
            for ms in times:
                one.record_request(
                    [Statement(sql)],
                    [Rows(("n",), [(1,)], StatementMeta(ms, 0, 0, False, 0, 10, written))],
                    ms,
                )
            for report in outbox.reports(ReportId()):
                background.run(store_report(catalogue, report, START + 3600 * hour, time.time_ns() // 1000))
        yield SimpleNamespace(
            url=url, token=tokens["read"], **{name: str(uuid.UUID(one)) for name, one in ids.items()}
        )


def post(api, query, token=None, **variables):
    headers = {"authorization": f"Bearer {token or api.token}", "content-type": "application/json"}
    request = urllib.request.Request(
        f"{api.url}/client/v4/graphql", json.dumps({"query": query, "variables": variables}).encode(), headers
    )
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def wrap(selection):
    return f"{{ viewer {{ accounts(filter: {{accountTag: $account}}) {{ {selection} }} }} }}"


def values(response):
    assert response["errors"] is None, response
    (groups,) = response["data"]["viewer"]["accounts"][0].values()
    return [
        [leaf for one in group.values() for leaf in (one.values() if isinstance(one, dict) else [one])]
        for group in groups
    ]


@pytest.mark.slow
def test_daily_sums_and_quantiles_of_one_database(api):
    query = "query Daily($unused: string!, $from: Date, $to: Date, $id: string) " + wrap(
        ANALYTICS
        + "(limit: 10000, filter: {date_geq: $from, date_leq: $to, databaseId: $id}, orderBy: [date_DESC]) {"
        "sum { readQueries writeQueries } quantiles { queryBatchTimeMsP90 } dimensions { date databaseId } }"
    )
    assert values(post(api, query, id=api.shop, **{"from": DAY_1, "to": DAY_2})) == [
        [0, 1, 16, DAY_2, api.shop],
        [97, 3, pytest.approx(87, rel=0.09), DAY_1, api.shop],
    ]


@pytest.mark.slow
def test_quantiles_of_each_statement(api):
    query = QUERIES + (
        '(filter: {databaseId: "shop"}, orderBy: [quantiles_queryDurationMsP99_DESC], limit: 2) {'
        "quantiles { queryDurationMsP25 queryDurationMsP95 } avg { sampleInterval } dimensions { query error } }"
    )
    assert values(post(api, wrap(query))) == [
        [pytest.approx(25, rel=0.09), pytest.approx(93, rel=0.09), 1, "SELECT ?", ""],
        [16, 16, 1, "DELETE FROM t", ""],
    ]


@pytest.mark.slow
def test_totals_of_the_account(api):
    selection = "{ count sum { readQueries rowsRead rowsWritten queryBatchResponseBytes } avg { rowsRead } }"
    assert values(post(api, wrap(ANALYTICS + "(filter: {databaseId: $id})" + selection))) == [
        [106, 102, 1060, 12, 318, 10]
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "count"),
    [
        ({"databaseRole": "replica"}, 97),
        ({"servedByRegion_neq": "WEUR"}, 9),
        ({"servedByRegion_in": ["weur", "apac"]}, 97),
        ({"servedByRegion_like": "E%"}, 9),
        ({"databaseId_in": ["blog", "shop"], "databaseRole_notin": ["replica"]}, 9),
        ({"datetimeHour_geq": at(2.5)}, 6),
        ({"datetime_gt": at(2.5)}, 6),
        ({"datetimeHour_gt": at(2)}, 1),
        ({"datetime_lt": at(2)}, 100),
        ({"datetimeSixHours": at(0)}, 105),
        ({"OR": [{"date": DAY_2}, {"AND": [{"datetimeHour": at(1)}, {"databaseRole": "primary"}]}]}, 4),
        ({"databaseRole": "' OR 1 --"}, 0),
        ({"databaseId_in": []}, 0),
        ({"date_gt": "9999-01-01"}, 0),
    ],
    ids=lambda one: "-".join(one) if isinstance(one, dict) else None,
)
def test_filter(api, where, count):
    query = "query ($where: AnotherDatasetsFilter) " + wrap(ANALYTICS + "(filter: $where) { count }")
    assert values(post(api, query, where=where)) == ([[count]] if count else [])


def test_statements_are_ordered_and_limited(api):
    query = wrap(QUERIES + "(limit: 2, orderBy: $order) { ...Costs }")
    query += "fragment Costs on AccountD1QueriesAdaptiveGroups"
    query += "{ n: count d: dimensions { query } avg { queryDurationMs } }"
    assert values(post(api, query, order=["count_DESC"])) == [
        [97, "SELECT ?", 49],
        [5, "SELECT * FROM posts", 1],
    ]
    assert [one[1] for one in values(post(api, query, order="avg_rowsWritten_DESC"))] == [
        "DELETE FROM t",
        "INSERT INTO t VALUES (?)",
    ]


def test_storage_covers_idle_hours(api):
    query = wrap(STORAGE + "(filter: $where) { dimensions { datetimeHour } max { databaseSizeBytes } }")
    expected = [[at(hour), 8192 if hour < 26 else 40960] for hour in range(1, 48)]
    where = {"databaseId": api.shop, "date_leq": DAY_2}
    assert values(post(api, query, where=where)) == expected
    for first in (20, 30):
        assert values(post(api, query, where=where | {"datetime_geq": at(first)})) == expected[first - 1 :]


@pytest.mark.slow
@pytest.mark.parametrize("dataset", [ANALYTICS, QUERIES, STORAGE])
def test_token_sees_only_its_database(api, dataset):
    token, query = (
        new_token(dataset, "read", "blog"),
        wrap(dataset + "(filter: $where) { dimensions { databaseId } }"),
    )
    for where in (None, {"databaseId": "blog"}, {"OR": [{"databaseId": api.shop}, {"databaseId": api.blog}]}):
        assert values(post(api, query, token, where=where)) == [[api.blog]]
    assert values(post(api, query, token, where={"databaseId_neq": api.blog})) == []
    for where in (
        {"databaseId": api.shop},
        {"databaseId_in": ["blog", "shop"]},
        {"databaseId": ""},
        {"databaseId": "none"},
    ):
        assert post(api, query, token, where=where) == 403


def test_every_field_of_the_introspected_schema_has_a_value(api):
    account = graphql.build_client_schema(post(api, graphql.get_introspection_query())["data"]).type_map[
        "account"
    ]

    def select(field):
        fields = getattr(graphql.get_named_type(field.type), "fields", {})
        return (
            "{ __typename " + " ".join(name + select(one) for name, one in fields.items()) + "}"
            if fields
            else ""
        )

    assert {*account.fields} == {ANALYTICS, QUERIES, STORAGE}
    for name, field in account.fields.items():
        assert None not in values(post(api, wrap(name + select(field))))[0]


def test_example_of_the_reference(api):
    page = (Path(__file__).parents[4] / "docs/guides/usage.md").read_text()
    assert values(post(api, re.search("```graphql(.*?)```", page, re.DOTALL)[1]))[0] == [
        10,
        6,
        16,
        DAY_2,
        "ENAM",
    ]


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("", "Syntax Error"),
        ("mutation { viewer }", "mutation"),
        (wrap("workers { count }"), "Cannot query field"),
        (wrap(ANALYTICS + "(limit: -1) { count }"), "limit must be"),
        (wrap(ANALYTICS + '(filter: {date: "soon"}) { count }'), "not a valid time"),
        (wrap(ANALYTICS + "(filter: {date: 5}) { count }"), "must be a string"),
        (wrap(ANALYTICS + '(filter: {databaseId: "none"}) { count }'), "none"),
        (wrap(" ".join(f"a{n}: {ANALYTICS} {{ count }}" for n in range(11))), "at most 10 datasets"),
        (wrap(STORAGE + "{ dimensions { datetimeHour } }"), "more than 100 fields"),
        ("{ ...A } fragment A on Query { ...A }", "within itself"),
        ("{a" * 600 + "}" * 600, "nested too deeply"),
        ("{" + "a " * 3000 + "}", "tokens"),
    ],
    ids=lambda text: text[-30:],
)
def test_invalid_request_gets_a_reason_and_no_data(api, monkeypatch, query, message):
    monkeypatch.setattr(limits, "GRAPHQL_RESPONSE_FIELDS", 100)
    response = post(api, query)
    assert response["data"] is None
    assert message in response["errors"][0]["message"]
