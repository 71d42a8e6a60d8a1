"""The scope that the Python reference gives for a call is the narrowest one that permits it."""

import re
from pathlib import Path

import pytest
from tests.support.doc_examples import ROOT
from tests.support.http_server import new_token

import raylite
from raylite import migrations

CALLS = {
    "Database.execute": lambda db: db.execute("SELECT 1"),
    "Database.exec": lambda db: db.exec("SELECT 1"),
    "Statement.watch": lambda db: next(db.prepare("SELECT 1").watch()),
    "Database.changes": lambda db: list(db.changes(follow=False)),
    "Database.snapshot": lambda db: list(db.snapshot()),
    "Database.vector_indexes": lambda db: db.vector_indexes(),
    "Database.run_transaction": lambda db: db.run_transaction(lambda tx: tx.execute("SELECT 1")),
    "Database.create_vector_index": lambda db: db.create_vector_index("t", "v", dimensions=3),
    "Database.disable_changes": lambda db: db.disable_changes("t"),
    "Database.load": lambda db: db.load("t", "rows.csv"),
    "Database.at": lambda db: db.at(bookmark(db)).execute("SELECT 1"),
    "Database.export": lambda db: db.export("copy.db"),
    "Database.import_file": lambda db: db.import_file("0001.sql"),
    "Database.info": lambda db: db.info(),
    "Database.usage": lambda db: db.usage(),
    "Database.set_durability": lambda db: db.set_durability("multi-region"),
    "Database.set_limits": lambda db: db.set_limits(max_bytes=10**8),
    "raylite.migrations.pending": lambda db: migrations.pending(db, "."),
    "raylite.migrations.apply": lambda db: migrations.apply(db, "."),
}


def documented_scope(name):
    text = "".join(page.read_text() for page in (ROOT / "docs/reference").glob("python-*.md"))
    return re.search(rf"# {name}\n(?:(?!#).*\n)*By URL: ([^,\n]+)", text)[1]


def bookmark(db):
    session = db.with_session("first-primary")
    session.execute("SELECT 1")
    return session.bookmark


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_documented_scope_is_the_narrowest(name, url, direct, tokens, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").write_text("id,v\n1,a\n")
    Path("0001.sql").write_text("INSERT INTO t VALUES (1, 'a');")
    direct.enable_changes("t")
    candidates = {
        f"`{one}`": new_token(f"{direct.name}-{one}", one, direct.name) for one in ("read", "write", "admin")
    }
    candidates["`admin` for all databases"] = tokens["admin"]

    def permits(token):
        with raylite.connect(url, token=token) as db:
            try:
                CALLS[name](db)
            except (raylite.Unauthorized, raylite.StatementError):
                return False
        return True

    narrowest = next(scope for scope, token in candidates.items() if permits(token))
    assert narrowest == documented_scope(name)
