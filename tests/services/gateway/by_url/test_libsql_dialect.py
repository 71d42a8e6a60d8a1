"""A translated statement needs the same rights as any other schema change."""

import pytest
from tests.services.hrana_client import Connection, transaction
from tests.support.http_server import call

pytestmark = pytest.mark.slow

STATEMENTS = [
    "ALTER TABLE note ALTER COLUMN title TO title TEXT NOT NULL",
    "CREATE INDEX other ON note (libsql_vector_idx(f))",
    "DROP INDEX near",
]
SCHEMA = "SELECT sql FROM sqlite_schema"


@pytest.mark.parametrize("sql", STATEMENTS)
def test_statement_needs_the_right_to_write(direct, url, tokens, sql):
    direct.exec(
        "CREATE TABLE note (title, e F32_BLOB(1), f F32_BLOB(1)); CREATE INDEX near ON note (libsql_vector_idx(e));"
        "INSERT INTO note VALUES ('a', vector('[1]'), NULL)"
    )
    before = direct.execute(SCHEMA).rows
    reader, writer = Connection(url, tokens["read"]), Connection(url, tokens["admin"])

    def check_is_refused(connection):
        assert connection.run(sql) == "SQLITE_READONLY"
        assert "SQLITE_READONLY" in connection.batch(transaction("SELECT 1", sql, begin="BEGIN"))
        assert connection.send({"type": "sequence", "sql": sql})[0]["code"] == "SQLITE_READONLY"
        assert connection.run("SELECT id FROM vector_top_k('near', '[1]', 1)") == [["1"]]

    check_is_refused(reader)
    direct.set_limits(read_only=True)
    check_is_refused(writer)
    direct.set_limits(read_only=False)
    assert writer.send({"type": "describe", "sql": sql})[0]["result"]["is_readonly"] is False
    assert direct.execute(SCHEMA).rows == before
    assert writer.run(sql) == []
    assert direct.execute(SCHEMA).rows != before


def test_d1_api_refuses_alter_column_as_d1_does(gateway, direct, tokens):
    query = f"{gateway[0]}/client/v4/accounts/a/d1/database/{direct.name}/query"
    status, body = call(query, tokens["admin"], {"sql": "ALTER TABLE t ALTER COLUMN v TO v TEXT"})
    assert status == 400
    assert "syntax error" in body["errors"][0]["message"]
