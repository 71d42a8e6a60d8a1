"""Undo against a model: a three-way merge of the rows before a mistake, after it, and now."""

import random
from collections import Counter
from itertools import count

import pytest

from raylite.actors.features.undo import apply, foreign_keys, plan
from raylite.protocol.errors import ConstraintError, UndoConflict

pytestmark = pytest.mark.slow

SCHEMA = """
CREATE TABLE customers (id INTEGER PRIMARY KEY AUTOINCREMENT, email UNIQUE, name, invoices DEFAULT 0);
CREATE TABLE invoices (
    id INTEGER PRIMARY KEY, customer REFERENCES customers ON DELETE CASCADE, total, doubled AS (2 * total) STORED);
CREATE TABLE tags (
    invoice REFERENCES invoices ON DELETE CASCADE ON UPDATE CASCADE, tag TEXT, label TEXT COLLATE NOCASE,
    PRIMARY KEY (invoice, tag)) WITHOUT ROWID;
CREATE TABLE notes (slug TEXT PRIMARY KEY, customer REFERENCES customers ON DELETE SET NULL, title, body);
CREATE TABLE audit (event);
CREATE TABLE visits (page, number);
CREATE VIRTUAL TABLE external USING fts5(title, body, content=notes);
CREATE VIRTUAL TABLE contentless USING fts5(body, content='');
CREATE VIRTUAL TABLE stored USING fts5(name);

CREATE TRIGGER invoiced AFTER INSERT ON invoices BEGIN
    UPDATE customers SET invoices = invoices + 1 WHERE id = new.customer;
    INSERT INTO audit VALUES ('invoiced ' || new.total);
END;
CREATE TRIGGER cancelled AFTER DELETE ON invoices BEGIN
    UPDATE customers SET invoices = invoices - 1 WHERE id = old.customer;
    INSERT INTO audit VALUES ('cancelled ' || old.total);
END;
CREATE TRIGGER joined AFTER INSERT ON customers BEGIN INSERT INTO stored (rowid, name) VALUES (new.id, new.name); END;
CREATE TRIGGER left AFTER DELETE ON customers BEGIN DELETE FROM stored WHERE rowid = old.id; END;
CREATE TRIGGER renamed AFTER UPDATE OF name ON customers BEGIN
    UPDATE stored SET name = new.name WHERE rowid = new.id;
END;
CREATE TRIGGER noted AFTER INSERT ON notes BEGIN
    INSERT INTO external (rowid, title, body) VALUES (new.rowid, new.title, new.body);
    INSERT INTO audit VALUES ('noted ' || new.slug);
    INSERT INTO contentless (rowid, body) VALUES (new.rowid, new.body);
END;
CREATE TRIGGER removed AFTER DELETE ON notes BEGIN
    INSERT INTO external (external, rowid, title, body) VALUES ('delete', old.rowid, old.title, old.body);
    INSERT INTO contentless (contentless, rowid, body) VALUES ('delete', old.rowid, old.body);
END;
CREATE TRIGGER edited AFTER UPDATE OF title, body ON notes BEGIN
    INSERT INTO external (external, rowid, title, body) VALUES ('delete', old.rowid, old.title, old.body);
    INSERT INTO external (rowid, title, body) VALUES (new.rowid, new.title, new.body);
    INSERT INTO contentless (contentless, rowid, body) VALUES ('delete', old.rowid, old.body);
    INSERT INTO contentless (rowid, body) VALUES (new.rowid, new.body);
END;
"""
WORDS = ("ant", "bee", "cat", "dog", "eel")
KEYS = {
    "customers": ("id", "email, name, invoices"),
    "invoices": ("id", "customer, total"),
    "tags": ("invoice, tag", "label"),
    "notes": ("slug", "customer, title, body"),
    "audit": ("rowid", "event"),
    "visits": ("rowid", "page, number"),
}
KEYLESS = ("audit", "visits")
REFERENCES = (("invoices", "customers"), ("notes", "customers"))


class Conflict(Exception):
    pass


def read(db):
    """Return each table's values by key."""
    results = db.batch([f"SELECT {key}, {values} FROM {table}" for table, (key, values) in KEYS.items()])
    state = {}
    for (table, (key, _)), result in zip(KEYS.items(), results, strict=True):
        size = key.count(",") + 1
        state[table] = {tuple(row[:size]): tuple(row[size:]) for row in result.rows}
    return state


def merge(start, end, now):
    merged = {table: merge_table(table, start[table], end[table], now[table]) for table in KEYS}
    emails = [row[0] for row in merged["customers"].values()]
    orphans = [key for key in merged["tags"] if key[:1] not in merged["invoices"]]
    for child, parent in REFERENCES:
        orphans += [row for row in merged[child].values() if row[0] and row[:1] not in merged[parent]]
    if orphans or len({*emails}) < len(emails):
        raise Conflict
    return merged


def merge_table(table, start, end, now):
    merged = dict(now)
    for key in {*start, *end}:
        before, after, current = start.get(key), end.get(key), now.get(key)
        if before == after:
            continue
        if after is None:
            if current is not None and (table not in KEYLESS or before in now.values()):
                raise Conflict
            merged[key if current is None else ("moved", key)] = before
        elif current is None or ((before is None or table in KEYLESS) and current != after):
            raise Conflict
        elif before is None:
            del merged[key]
        else:
            if any(a != b != c for a, b, c in zip(before, after, current, strict=True)):
                raise Conflict
            merged[key] = tuple(c if a == b else a for a, b, c in zip(before, after, current, strict=True))
    return merged


def comparable(state):
    return {table: Counter(rows.values()) if table in KEYLESS else rows for table, rows in state.items()}


def random_write(rng, numbers, *, only_adds=False):
    def some(table, column="id"):
        return f"(SELECT {column} FROM {table} LIMIT 1 OFFSET {rng.randrange(99)} % (SELECT count(*) + 1 FROM {table}))"

    n, word, other = next(numbers), rng.choice(WORDS), rng.choice(WORDS)
    additions = [
        f"INSERT INTO customers (email, name) VALUES ('e{rng.randrange(25)}', '{word}')",
        f"INSERT INTO invoices (customer, total) SELECT id, {n} FROM customers WHERE id = {some('customers')}",
        f"INSERT INTO tags SELECT id, '{word}', '{other}' FROM invoices WHERE id = {some('invoices')}",
        f"INSERT INTO notes VALUES ('n{n}', {some('customers')}, '{word}', '{other}')",
        f"INSERT INTO visits VALUES ('{word}', {n})",
    ]
    changes = [
        f"DELETE FROM customers WHERE id = {some('customers')}",
        f"DELETE FROM customers WHERE name = '{word}'",
        f"DELETE FROM invoices WHERE id = {some('invoices')}",
        "DELETE FROM notes WHERE rowid = (SELECT max(rowid) FROM notes)",
        f"DELETE FROM notes WHERE title = '{word}'",
        f"DELETE FROM visits WHERE rowid > {some('visits', 'rowid')}",
        f"UPDATE customers SET name = '{word}' WHERE name = '{other}'",
        f"UPDATE customers SET email = 'e{rng.randrange(25)}' WHERE id = {some('customers')}",
        f"UPDATE invoices SET id = id + 100, total = {n} WHERE id = {some('invoices')}",
        f"UPDATE tags SET label = {rng.choice(('upper', 'lower'))}(label)",
        f"UPDATE notes SET {rng.choice(('title', 'body'))} = '{word}' WHERE body = '{other}'",
        f"UPDATE visits SET page = '{word}' WHERE page = '{other}'",
    ]
    return rng.choice(additions if only_adds or rng.random() < 0.45 else changes)


def check_indexes_and_keys(db):
    db.execute("INSERT INTO external (external, rank) VALUES ('integrity-check', 1)")
    db.execute("INSERT INTO stored (stored) VALUES ('integrity-check')")
    assert db.execute("PRAGMA foreign_key_check").rows == []
    for index, source in (
        ("external", "notes WHERE ?1 IN (title, body)"),
        ("contentless", "notes WHERE body = ?1"),
        ("stored", "customers WHERE name = ?1"),
    ):
        queries = (f"SELECT rowid FROM {index}(?1) ORDER BY 1", f"SELECT rowid FROM {source} ORDER BY 1")
        results = db.batch([db.prepare(sql).bind(word) for word in WORDS for sql in queries])
        assert [one.rows for one in results[::2]] == [one.rows for one in results[1::2]], index


def play(db, seed, rounds):
    rng, numbers, outcomes = random.Random(seed), count(1), Counter()

    def write(times, **options):
        for _ in range(times):
            try:
                db.execute(random_write(rng, numbers, **options))
            except ConstraintError:
                continue

    db.exec(SCHEMA)
    write(40, only_adds=True)
    for _ in range(rounds):
        write(4, only_adds=True)
        start, before = db.span().newest, read(db)
        write(rng.randint(1, 3))
        end, after = db.span().newest, read(db)
        write(rng.randint(0, 5))
        now = read(db)
        try:
            expected = merge(before, after, now)
        except Conflict:
            expected = None
        try:
            changes = db.undo(start, end).changes
        except UndoConflict as error:
            refusal = str(error)
        else:
            refusal = ""
            counts = {one.table: (one.inserted, one.deleted) for one in changes.tables}
            for table in KEYS:
                old, new = before[table].keys(), after[table].keys()
                assert counts.get(table, (0, 0)) == (len(old - new), len(new - old)), table
        assert bool(refusal) == (expected is None), refusal
        assert comparable(read(db)) == comparable(expected or now)
        check_indexes_and_keys(db)
        outcomes["refused" if refusal else "undone" if expected != now else "empty"] += 1
    assert not db.verify().problems
    return outcomes


@pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.release) for n in range(2, 8))])
def test_undo_matches_the_model(db, seed, monkeypatch):
    monkeypatch.setattr(plan, "_BATCH_ROWS", 2 if seed % 2 else 1000)
    outcomes = play(db, seed, 20 if seed == 1 else 40)
    assert outcomes["undone"] >= 5
    assert outcomes["refused"] >= 1


def keep_on(option):
    def mutate(patch):
        configured = apply.configured
        patch.setattr(
            apply, "configured", lambda connection, options: configured(connection, {**options, option: 1})
        )

    return mutate


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "mutate",
    [
        keep_on(apply.apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER),
        keep_on(apply.apsw.SQLITE_DBCONFIG_ENABLE_FKEY),
        lambda patch: patch.setattr(foreign_keys.ForeignKey, "check", lambda *_: None),
        lambda patch: patch.setattr(plan, "_plan_index_maintenance", lambda *_: None),
    ],
    ids=["triggers run", "cascades run", "no check of foreign keys", "no index triggers"],
)
def test_model_detects(db, mutate, monkeypatch):
    mutate(monkeypatch)
    with pytest.raises((AssertionError, ConstraintError, apply.Error)):
        play(db, 1, 300)
