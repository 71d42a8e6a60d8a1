"""Usage covers every kind of client and request."""

import time
from contextlib import closing

import msgspec
import pytest
from tests.support.http_server import call, new_token

import raylite
import raylite.dbapi


def counts(db):
    return msgspec.structs.astuple(db.usage().total)[:4]


def through_dbapi(db, _):
    with closing(raylite.dbapi.connect(db.name)) as connection:
        connection.execute(WRITE)
        connection.commit()


def import_sql(db, folder):
    (folder / "rows.sql").write_text(f"{WRITE}; {WRITE};")
    db.import_file(folder / "rows.sql")


def fail(db, _):
    with pytest.raises(raylite.StatementError):
        db.batch([WRITE, "SELECT missing"])


READ, WRITE = "SELECT v FROM t", "INSERT INTO t (v) VALUES ('secret'), (2)"
REQUESTS = {
    "read": (lambda db, _: db.execute(READ), (1, 0, 2, 0)),
    "batch": (lambda db, _: db.batch([WRITE, READ]), (1, 1, 4, 2)),
    "script": (lambda db, _: db.exec(f"{WRITE}; {WRITE}"), (0, 2, 0, 4)),
    "session": (lambda db, _: db.with_session().execute(WRITE), (0, 1, 0, 2)),
    "transaction": (lambda db, _: db.run_transaction(lambda tx: tx.execute(WRITE)), (0, 1, 0, 2)),
    "many": (lambda db, _: db.prepare("INSERT INTO t (v) VALUES (?)").run_many([[1]] * 7), (0, 1, 0, 7)),
    "past": (lambda db, _: db.at(db.span().newest).prepare(READ).all(), (1, 0, 2, 0)),
    "import": (import_sql, (0, 2, 0, 4)),
    "failure": (fail, (0, 0, 0, 0)),
    "dbapi": (through_dbapi, (0, 1, 0, 2)),
    "function": (
        lambda db, _: raylite.connect(db.name).call(lambda tx, sql: tx.execute(sql).rows, WRITE),
        (0, 1, 0, 2),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("by_url", [False, True])
@pytest.mark.parametrize("kind", REQUESTS)
def test_request_is_counted_once(direct, url, tokens, tmp_path, kind, by_url):
    db = raylite.connect(url, token=tokens["admin"]) if by_url else direct
    db.execute(WRITE)
    before, (request, expected) = counts(db), REQUESTS[kind]
    request(db, tmp_path)
    assert tuple(new - old for new, old in zip(counts(db), before, strict=True)) == expected
    assert "secret" not in repr(db.usage())


@pytest.mark.slow
def test_streamed_rows_count_with_all_their_bytes(direct):
    size = direct.prepare("INSERT INTO t (v) VALUES (?)").run_many([[bytes(1000)]] * 5000).meta.size_after
    before = direct.usage().total
    assert sum(map(len, direct.prepare(READ).stream())) == 5000
    usage = direct.usage()
    assert usage.total.rows_read - before.rows_read == 5000
    assert usage.total.response_bytes - before.response_bytes == pytest.approx(5000 * 1004, abs=300)
    assert usage.size_bytes == size


def test_size_follows_a_restore_and_a_fork_starts_without_history(direct):
    small = direct.span().newest
    large = direct.execute("INSERT INTO t (v) VALUES (zeroblob(100000))").meta.size_after
    fork = direct.fork("usage-fork").usage()
    direct.restore(small)
    usage = direct.usage()
    assert (usage.size_bytes, max(one.size_bytes for one in usage.hours)) == (8192, large)
    assert (fork.size_bytes, fork.total) == (large, raylite.UsageCounts())


@pytest.mark.slow
def test_pattern_and_period(gateway, tokens):
    for number in range(3):
        raylite.connect(f"billed-{number}", create=True).batch(["SELECT 1"] * (number + 1))
    found = raylite.usage("billed-[01]", "1 hour ago")
    assert {name: one.total.read_queries for name, one in found.items()} == {"billed-0": 1, "billed-1": 2}
    assert raylite.usage(f"{gateway[0]}/db/billed-[01]", "1 hour ago", token=tokens["read"]) == found
    db = raylite.connect("billed-0")
    assert db.usage(until=found["billed-0"].hours[0].hour).hours == db.usage(time.time() + 3600).hours == ()
    assert raylite.usage("") == raylite.usage("nothing-*") == {}
    for period in (["soon"], ["1 day ago", "2 days ago"]):
        with pytest.raises(raylite.ParameterError):
            db.usage(*period)
    with pytest.raises(raylite.Unauthorized):
        raylite.usage(f"{gateway[0]}/db/*", token=new_token("billed", "admin", "billed-0"))


def test_graphql_reports_failed_requests_to_a_query_that_asks_for_errors(gateway, direct, tokens):
    def groups(where, fields):
        selection = f'd1QueriesAdaptiveGroups(filter: {{databaseId: "{direct.name}" {where}}}) {{ {fields} }}'
        body = {"query": f"{{ viewer {{ accounts {{ groups: {selection} }} }} }}"}
        _, response = call(f"{gateway[0]}/client/v4/graphql", tokens["read"], body)
        return response["data"]["viewer"]["accounts"][0]["groups"]

    for failures in (1, 2):
        fail(direct, None)
        assert groups('OR: [{error_neq: ""}]', "count") == [{"count": failures}]
    assert groups("", "count") == [{"count": 1}]
    assert groups("", "count dimensions { error }") == [
        {"count": 1, "dimensions": {"error": ""}},
        {"count": 2, "dimensions": {"error": "StatementError"}},
    ]
