"""An export has no remains of deleted rows, and can be of a past state."""

import json
import sqlite3
import time
from contextlib import closing

import pytest
from tests.support.http_server import call
from tests.support.local_cli import cli, refusal

import raylite

pytestmark = pytest.mark.slow
MARKER = "zzmarkerzz"
COORDINATE = b"MARK"
SCHEMA = f"""
CREATE TABLE notes (body); CREATE INDEX by_body ON notes (body);
CREATE TABLE keyless (v);
CREATE VIRTUAL TABLE own USING fts5(body);
CREATE VIRTUAL TABLE external USING fts5(body, content=notes);
CREATE VIRTUAL TABLE partial USING fts5(body, content=notes);
CREATE VIRTUAL TABLE contentless USING fts5(body, content='', contentless_delete=1);
CREATE VIRTUAL TABLE older USING fts4(body);
CREATE VIRTUAL TABLE older_contentless USING fts4(body, content='');
CREATE VIRTUAL TABLE places USING rtree_i32(id, low, high, +name);
INSERT INTO places VALUES (1, 1, 2, 'a'), (2, 1, {int.from_bytes(COORDINATE)}, 'b'); DELETE FROM places WHERE id = 2;
INSERT INTO keyless (rowid, v) VALUES (5, 'a'), (9, 'b');
INSERT INTO older_contentless (docid, body) VALUES (1, 'kept');
"""
INDEXES = ("own", "external", "contentless", "older")


def rows(path, sql):
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(sql).fetchall()


@pytest.fixture(params=["name", "url"])
def db(request, direct, url, tokens):
    return direct if request.param == "name" else raylite.connect(url, token=tokens["admin"])


def test_export_has_no_deleted_bytes(db, tmp_path):
    db.exec(SCHEMA)
    db.enable_changes("notes")
    for table in ("notes", *INDEXES):
        db.execute(f"INSERT INTO {table} (rowid, body) VALUES (1, 'kept'), (2, ?)", [f"{MARKER} " * 900])
    db.execute("ANALYZE")
    db.batch([f"DELETE FROM {table} WHERE rowid = 2" for table in (*INDEXES, "notes")])
    after = db.span().newest
    for name, source in (("now", db), ("past", db.at(after))):
        source.export(path := tmp_path / f"{name}.db")
        source.export(dump := tmp_path / f"{name}.sql")
        for marker in (MARKER.encode(), COORDINATE):
            assert marker not in path.read_bytes()
            assert marker not in dump.read_bytes()
            assert marker.hex() not in dump.read_text()
        assert rows(path, "SELECT rowid, v FROM keyless") == [(5, "a"), (9, "b")]
        copy = raylite.connect(f"{db.name}-{name}", create=True)
        copy.import_file(path)
        for table in (*INDEXES, "older_contentless"):
            assert copy.execute(f"SELECT rowid FROM {table} WHERE {table} MATCH 'kept'").rows == [(1,)]
        assert copy.execute("SELECT rowid FROM partial WHERE partial MATCH 'kept'").rows == []
        assert copy.execute("SELECT * FROM places WHERE low < 5").rows == [(1, 1, 2, "a")]
        assert copy.execute("PRAGMA quick_check").rows == [("ok",)]


def test_past_state_is_exported_in_each_format(db, tmp_path):
    db.execute("INSERT INTO t VALUES (1, 'then')")
    past = db.at(db.span().newest)
    db.exec("ALTER TABLE t RENAME TO u; UPDATE u SET v = 'now'")
    for name, table in (("a.db", None), ("a.sql", None), ("a.csv", "t"), ("a.jsonl", "t")):
        assert past.export(tmp_path / name, table=table).bookmark == past.bookmark
        assert b"then" in (tmp_path / name).read_bytes()
    assert rows(tmp_path / "a.db", "SELECT * FROM t") == [(1, "then")]
    assert rows(tmp_path / "a.db", "PRAGMA journal_mode") == [("delete",)]
    assert sorted(one.name for one in tmp_path.iterdir()) == ["a.csv", "a.db", "a.jsonl", "a.sql"]


def test_command_exports_a_bookmark_or_a_time(direct, url, tokens, tmp_path, monkeypatch):
    direct.execute("INSERT INTO t VALUES (1, 'then')")
    moments = direct.span().newest, str(time.time())
    direct.execute("DELETE FROM t")
    monkeypatch.setenv("RAYLITE_TOKEN", tokens["admin"])
    for target, moment in zip((direct.name, url), moments, strict=True):
        shown = json.loads(cli("export", target, str(tmp_path / "a.db"), "--at", moment, "--json").stdout)
        assert (shown["bookmark"], rows(tmp_path / "a.db", "SELECT v FROM t")) == (moments[0], [("then",)])
    other = raylite.connect(f"{direct.name}-other", create=True).span().newest
    for moment, message in ((other, "another database"), ("", "valid time"), ("2001-01-01", "earliest")):
        assert message in refusal("export", direct.name, str(tmp_path / "b.db"), "--at", moment)
    assert not (tmp_path / "b.db").exists()


def test_past_export_needs_the_admin_scope(gateway, direct, url, tokens, tmp_path):
    direct.execute("INSERT INTO t VALUES (1, 'then')")
    before = direct.span().newest
    direct.execute("DELETE FROM t")
    for name, table in (("a.db", None), ("a.csv", "t")):
        with pytest.raises(raylite.Unauthorized, match="admin"):
            raylite.connect(url, token=tokens["write"]).at(before).export(tmp_path / name, table=table)
    route = f"{gateway[0]}/client/v4/accounts/any/d1/database/{direct.name}/export"
    body = {"output_format": "polling", "at": before}
    assert call(route, tokens["write"], body)[0] == 403
    while (state := call(route, tokens["admin"], body)[1]["result"])["status"] == "active":
        body["current_bookmark"] = state["at_bookmark"]
    assert b"'then'" in call(state["result"]["signed_url"], method="GET")[1]
