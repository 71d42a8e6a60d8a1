"""Table rebuilds and failed transactions over Hrana and D1's routes, which must end as they do on a file."""

import json
import urllib.request

import pytest
from tests.services.hrana_client import ASK, CLOSE, Connection, batch, execute, ids, transaction

from raylite.protocol import limits

FAMILY = """
CREATE TABLE child (
    cascades REFERENCES t ON DELETE CASCADE, nulls REFERENCES t ON DELETE SET NULL,
    defaults DEFAULT NULL REFERENCES t ON DELETE SET DEFAULT
);
CREATE TABLE late (id REFERENCES t DEFERRABLE INITIALLY DEFERRED);
INSERT INTO t (id) VALUES (1), (2); INSERT INTO child VALUES (1, NULL, NULL), (NULL, 2, 2);
"""
CHILDREN = [(1, None, None), (None, 2, 2)]
OFF, ON, DROP = "PRAGMA foreign_keys=OFF;", "PRAGMA foreign_keys=ON;", "DROP TABLE t"
CREATE = "CREATE TABLE new_t (id INTEGER PRIMARY KEY, v DEFAULT 1)"
REBUILD = [CREATE, "INSERT INTO new_t SELECT * FROM t", DROP, "ALTER TABLE new_t RENAME TO t"]
ORPHAN, PARENT = "INSERT INTO late VALUES (7)", "INSERT INTO t (id) VALUES (7)"
CONFLICT = "INSERT OR ROLLBACK INTO t (id) VALUES (1)"


@pytest.fixture
def client(url, tokens, direct):
    direct.exec(FAMILY)
    return Connection(url, tokens["write"])


def children(database):
    return database.execute("SELECT * FROM child").rows


def separately(client, *statements):
    """Run each statement on a new stream, as `client.execute` of @libsql/client does."""
    for sql in statements:
        assert "result" in client.send(execute(sql), CLOSE)[0], sql


def rest(client, *statements):
    """Run each text in a request to D1's route."""
    base, name = client.url.split("/db/")
    for sql in statements:
        request = urllib.request.Request(
            f"{base}/client/v4/accounts/a/d1/database/{name}/query",
            json.dumps({"sql": sql}).encode(),
            {"authorization": f"Bearer {client.token}", "content-type": "application/json"},
        )
        urllib.request.urlopen(request, timeout=60).close()


REBUILDS = {
    "statements": lambda client: separately(client, OFF, *REBUILD, ON),
    "batch": lambda client: (separately(client, OFF), client.batch(transaction(*REBUILD))),
    "transaction": lambda client: (
        separately(client, OFF),
        [client.run(sql) for sql in ("BEGIN", *REBUILD, "COMMIT")],
    ),
    "sequences": lambda client: [
        client.send({"type": "sequence", "sql": sql}, CLOSE) for sql in (OFF + CREATE, ";".join(REBUILD[1:]))
    ],
    "inside a batch": lambda client: client.batch(transaction(CREATE, OFF, *REBUILD[1:], ON)),
    "migrate": lambda client: (client.run(OFF), client.batch(transaction(ON, *REBUILD)), client.run(ON)),
    "rest statements": lambda client: rest(client, OFF, *REBUILD, ON),
    "rest batch": lambda client: rest(client, OFF + ";".join(REBUILD)),
}


@pytest.mark.slow
@pytest.mark.parametrize("path", REBUILDS)
def test_rebuild_keeps_child_rows(client, direct, path):
    REBUILDS[path](client)
    assert (children(direct), ids(direct)) == (CHILDREN, [1, 2])
    assert "DEFAULT 1" in direct.execute("SELECT sql FROM sqlite_schema WHERE name = 't'").rows[0][0]


def test_legacy_alter_table_is_refused_if_it_ends_with_its_request(client):
    legacy = "PRAGMA legacy_alter_table=ON"
    for requests in [execute(legacy)], [{"type": "sequence", "sql": legacy}]:
        assert client.send(*requests, CLOSE)[0]["code"] == "NOT_ALLOWED"
    assert client.send(batch(legacy), ASK, CLOSE)[0]["code"] == "NOT_ALLOWED"
    with pytest.raises(urllib.error.HTTPError, match="400") as refusal:
        rest(client, legacy)
    refusal.value.close()
    assert (client.run(legacy), client.run("PRAGMA legacy_alter_table")) == ([], [["1"]])


def test_setting_ends_with_its_stream(client, direct):
    separately(client, OFF)
    assert (client.run(ORPHAN), client.run(DROP)) == ("SQLITE_CONSTRAINT", "SQLITE_CONSTRAINT")
    assert children(direct) == CHILDREN
    assert client.run("PRAGMA foreign_keys") == [["1"]]  # drizzle-kit sends OFF only after this answer


@pytest.mark.slow
@pytest.mark.parametrize(("end", "kept"), [("COMMIT", [1, 2, 7]), ("ROLLBACK", [1, 2])])
def test_failed_commit_keeps_the_transaction(client, direct, end, kept):
    client.send(execute("BEGIN"), execute("PRAGMA defer_foreign_keys=ON"), execute(ORPHAN))
    for _ in range(2):
        error, state = client.send(execute("COMMIT"), ASK)
        assert (error["extended_code"], state["is_autocommit"]) == ("SQLITE_CONSTRAINT_FOREIGNKEY", False)
    assert client.run("PRAGMA defer_foreign_keys") == [["1"]]
    assert (client.run(PARENT), ids(direct)) == ([], [1, 2])
    assert (client.run(end), ids(direct)) == ([], kept)
    assert direct.execute("SELECT id FROM late").rows == [(one,) for one in kept[2:]]


def test_batch_rolls_back_after_its_commit_fails(client):
    assert client.batch(transaction(ORPHAN)) == [[], [], "SQLITE_CONSTRAINT", []]
    assert client.send(ASK)[0]["is_autocommit"]


def test_stream_that_is_closed_after_a_failed_commit_frees_the_writer(client, direct):
    client.send(execute("BEGIN"), execute(ORPHAN), execute("COMMIT"), CLOSE)
    direct.execute(PARENT, timeout=5)  # less than the primary's idle timeout
    assert (client.baton, direct.execute("SELECT * FROM late").rows) == (None, [])


def test_rust_driver_keeps_its_stream_after_a_failed_commit(client, direct):
    client.send(batch("BEGIN", ORPHAN), ASK)
    assert client.send(batch("COMMIT"), ASK, CLOSE)[2]["code"] == "SQLITE_CONSTRAINT"
    client.run(PARENT)
    assert client.send(batch("COMMIT"), ASK, CLOSE)[2] == CLOSE
    assert direct.execute("SELECT * FROM late").rows == [(7,)]


def test_rust_driver_learns_that_the_transaction_of_its_script_is_over(client):
    _, state, closed = client.send(batch("BEGIN", ORPHAN, "COMMIT"), ASK, CLOSE)
    assert (state["is_autocommit"], closed) == (True, CLOSE)


@pytest.mark.slow
@pytest.mark.parametrize("conflict", [CONFLICT, "DELETE FROM t"])
@pytest.mark.parametrize("learns_by", ["request", "condition", "begin"])
def test_rollback_by_sqlite_ends_the_transaction_once_the_client_knows(client, direct, conflict, learns_by):
    direct.execute("CREATE TRIGGER no BEFORE DELETE ON t BEGIN SELECT RAISE(ROLLBACK, 'no'); END")
    client.send(execute("BEGIN"), execute(ORPHAN))
    assert (client.run(conflict), client.run(PARENT)) == ("SQLITE_CONSTRAINT", "TRANSACTION_LOST")
    if learns_by == "request":
        assert client.send(ASK, execute(PARENT))[0]["is_autocommit"]
    elif learns_by == "condition":
        assert client.batch([{"stmt": {"sql": PARENT}, "condition": {"type": "is_autocommit"}}]) == [[]]
    else:
        assert client.batch(transaction(PARENT)) == [[], [], [], None]
    assert (ids(direct), direct.execute("SELECT * FROM late").rows) == ([1, 2, 7], [])


@pytest.mark.slow
def test_plain_conflict_keeps_the_transaction(client, direct):
    client.send(execute("BEGIN"), execute(PARENT))
    assert client.run(PARENT) == "SQLITE_CONSTRAINT"
    assert not client.send(ASK)[0]["is_autocommit"]
    assert (client.run("COMMIT"), ids(direct)) == ([], [1, 2, 7])


@pytest.mark.slow
def test_transaction_that_raylite_ends_does_not_return_to_autocommit(client, monkeypatch):
    monkeypatch.setattr(limits, "READ_TRANSACTION_GRACE_SECONDS", 0)
    client.run("BEGIN READONLY")
    while client.run("SELECT 1") == [["1"]]:  # at most until the transaction's time limit
        pass
    assert (client.send(ASK)[0]["is_autocommit"], client.run("SELECT 1")) == (False, "TRANSACTION_LOST")
