"""Undo on generated schemas, against a model in which each row has an identity that the undo cannot see.

The model is a plain SQLite database that gets the same writes, and whose tables have one more column. The right result
is the three-way merge, by that column, of the rows before a mistake, after it, and now. An undo may always refuse,
unless nothing at all is in its way. `pytest -s` shows how often it does.
"""

import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

import apsw
import pytest

import raylite
from raylite.actors.features.undo import apply, foreign_keys, indexes, plan
from raylite.actors.features.undo.identity import Identities

pytestmark = pytest.mark.slow

WORDS = ("ant", "bee", "cat")
KEYS = {
    "integer": ("id INTEGER PRIMARY KEY", "", ""),
    "autoincrement": ("id INTEGER PRIMARY KEY AUTOINCREMENT", "", ""),
    "text": ("id TEXT PRIMARY KEY", "", ""),
    "without rowid": ("id TEXT PRIMARY KEY", "", "WITHOUT ROWID"),
    "unique": ("id TEXT UNIQUE", "", ""),
    "composite": ("id TEXT", ", PRIMARY KEY (parent, id)", ""),
    "none": ("id TEXT", "", ""),
}
REFERABLE = tuple(KEYS)[:5]
INDEXES = {
    "external": "word, content={table}",
    "partial": "word, content={table}",
    "later": "word, content={table}",
    "contentless": "word, content=''",
    "deletable": "word, content='', contentless_delete=1",
    "by rowid": "word",
    "by key": "id UNINDEXED, word",
}
EVENTS = ("INSERT", "UPDATE", "DELETE")
COLUMNS = ("id", "parent", "name", "word", "flag")
_names = count()


class NoRightResult(Exception):
    pass


@dataclass
class Table:
    """A table of the chain a, b, c. Without names, a new row can equal a deleted one."""

    name: str
    parent: str
    key: str
    has_names: bool
    on_delete: str
    index: str
    triggers: tuple[str, ...]
    writes: tuple[str, ...]

    @classmethod
    def generate(cls, rng, name, parent, is_parent):
        key = rng.choice(REFERABLE if is_parent else tuple(KEYS))
        index = rng.choice([*INDEXES, *[""] * 7])
        if (key == "without rowid" and index != "by key") or (index == "by key" and key not in REFERABLE):
            index = ""
        triggers = tuple(one for one in EVENTS if rng.random() < 0.8) if index not in ("", "later") else ()
        writes = triggers if triggers and rng.random() < 0.7 else EVENTS
        on_delete = rng.choice(("CASCADE", "CASCADE", "SET NULL"))
        return cls(name, parent, key, not parent or rng.random() < 0.5, on_delete, index, triggers, writes)

    def definition(self, more=""):
        key, constraint, options = KEYS[self.key]
        reference = (
            self.parent and f"REFERENCES {self.parent} (id) ON DELETE {self.on_delete} ON UPDATE CASCADE"
        )
        columns = f"{key}, parent {reference}, name UNIQUE, word, flag{more}"
        return f"CREATE TABLE {self.name} ({columns}{constraint}) {options}"

    def index_definitions(self):
        index, document = f"{self.name}_words", "id" if self.index == "by key" else "rowid"
        yield f"CREATE VIRTUAL TABLE {index} USING fts5({INDEXES[self.index].format(table=self.name)})"
        shown = "WHERE {}.flag" if self.index == "partial" else ""
        add = f"INSERT INTO {index} ({document}, word) SELECT new.{document}, new.word {shown.format('new')};"
        remove = f"DELETE FROM {index} WHERE {document} = old.{document};"
        if self.index in ("external", "partial", "contentless"):
            values = f"SELECT 'delete', old.rowid, old.word {shown.format('old')}"
            remove = f"INSERT INTO {index} ({index}, rowid, word) {values};"
        bodies = {"INSERT": add, "UPDATE": remove + add, "DELETE": remove}
        for event in self.triggers:
            yield f"CREATE TRIGGER {index}_{event} AFTER {event} ON {self.name} BEGIN {bodies[event]} END"


class World:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        names = "abc"[: rng.randint(1, 3)]
        self.tables = [
            Table.generate(rng, name, names[n - 1] if n else "", name != names[-1])
            for n, name in enumerate(names)
        ]
        self.numbers = numbers = count(1)
        self.model = apsw.Connection(":memory:")
        self.model.create_scalar_function("birth", lambda: next(numbers))
        self.model.execute("PRAGMA foreign_keys = ON")
        self.db = raylite.connect(f"model-{next(_names)}", create=True)
        self.indexed = [one for one in self.tables if one.index not in ("", "later")]
        self.pending = [one.definition() for one in self.tables]
        for one in self.tables:
            self.model.execute(one.definition(", identity DEFAULT (birth())"))
        self.run(*(sql for one in self.indexed for sql in one.index_definitions()))
        for one in self.tables:
            # Two equal rows keep the other columns from telling a table's rows apart by accident.
            for fixed in (-2, -1):
                self.run(f"INSERT INTO {one.name} (id, word, flag, name) VALUES ({fixed}, 'ant', 0, {fixed})")
            for _ in range(3):
                self.run(self.insert(one))
        self.commit()

    def run(self, *statements):
        """Run statements in the model, and keep them for the next commit unless one fails."""
        with suppress(apsw.ConstraintError, apsw.CorruptError), self.model:
            for sql in statements:
                self.model.execute(sql)
            self.pending += statements

    def commit(self):
        if self.pending:
            self.db.batch(self.pending)
        self.pending = []

    def ids(self, table):
        sql = f"SELECT quote(id) FROM {table} WHERE CAST(id AS INT) >= 0 ORDER BY identity"
        return [one for (one,) in self.model.execute(sql)]

    def insert(self, table, verb="INSERT", key=None):
        rng = self.rng
        if key is None:
            free = [f"'k{n}'" for n in range(30) if f"'k{n}'" not in self.ids(table.name)]
            key = "NULL" if table.key in ("integer", "autoincrement") else rng.choice(free[:2])
            if table.key == "integer" and rng.random() < 0.3:  # the application reuses an id
                key = next(n for n in count(0) if str(n) not in self.ids(table.name))
        parents = table.parent and self.ids(table.parent)
        parent = rng.choice([*parents, parents[-1]]) if parents else "NULL"
        name = next(self.numbers) if table.has_names else "NULL"
        word, flag = (rng.choice(WORDS), rng.randrange(2)) if table.has_names else ("ant", 0)
        values = f"{key}, {parent}, {name}, '{word}', {flag}"
        return f"{verb} INTO {table.name} ({', '.join(COLUMNS)}) VALUES ({values})"

    def successors(self, table, condition):
        """Yield the inserts of new rows that take the keys of some rows and of their descendants."""
        sql = f"SELECT quote(id), quote(parent), quote(word), flag FROM {table.name} WHERE {condition}"
        for key, parent, word, flag in self.model.execute(sql).fetchall():
            is_reused = table.key != "autoincrement"
            name = next(self.numbers) if table.has_names else "NULL"
            values = f"{key if is_reused else 'NULL'}, {parent}, {name}, {word}, {flag}"
            yield f"INSERT INTO {table.name} ({', '.join(COLUMNS)}) VALUES ({values})"
            for child in self.tables:
                if is_reused and child.parent == table.name and child.on_delete == "CASCADE":
                    yield from self.successors(child, f"parent = {key}")

    def write(self):
        rng = self.rng
        table = rng.choice(self.tables)
        ids, event = self.ids(table.name), rng.choice(table.writes)
        if event == "INSERT" or not ids:
            return self.run(self.insert(table))
        chosen = rng.choice([*ids, ids[-1]])
        where = f"WHERE id = {chosen}" if rng.random() < 0.7 else "WHERE CAST(id AS INT) >= 0"
        if event == "DELETE" and rng.random() < 0.5:
            return self.run(f"DELETE FROM {table.name} {where}")
        if event == "DELETE":
            successors = [*self.successors(table, f"id = {chosen}")]
            return self.run(f"DELETE FROM {table.name} WHERE id = {chosen}", *successors)
        changes = [f"word = '{rng.choice(WORDS)}'", "flag = 1 - flag", "flag = 0"]
        if table.parent and (parents := self.ids(table.parent)):
            changes.append(f"parent = {rng.choice(parents)}")
        if rng.random() < 0.8 or not table.has_names:
            return self.run(f"UPDATE {table.name} SET {rng.choice(changes)} {where}")
        one, other = (
            self.model.execute(f"SELECT name FROM {table.name} WHERE id = {n}").fetchall()[0][0]
            for n in (chosen, ids[0])
        )
        swaps = ((one, 0), (other, one), (0, other))
        if rng.random() < 0.5 or table.key == "autoincrement" or table.index:
            return self.run(
                *(f"UPDATE {table.name} SET name = {new} WHERE name = {old}" for old, new in swaps)
            )
        return self.run(self.insert(table, "REPLACE", chosen))

    def read(self, *earlier):
        """Return each table's rows by identity. A row refers to its parent's identity.

        A new row that equals an earlier one in its key, its values and its parent counts as that row.
        """
        state = {}
        for one in self.tables:
            parent = f"(SELECT identity FROM {one.parent} WHERE id = t.parent)" if one.parent else "NULL"
            sql = f"SELECT identity, id, {parent}, name, word, flag FROM {one.name} AS t"
            rows = {row[0]: row[1:] for row in self.model.execute(sql)}
            for past in earlier:
                gone = {row: identity for identity, row in past[one.name].items() if identity not in rows}
                for identity, row in [*rows.items()]:
                    if all(identity not in other[one.name] for other in earlier) and row in gone:
                        rows[twin := gone.pop(row)] = rows.pop(identity)
                        self.model.execute(
                            f"UPDATE {one.name} SET identity = {twin} WHERE identity = {identity}"
                        )
            state[one.name] = rows
        return state

    def stored(self):
        results = self.db.batch([f"SELECT {', '.join(COLUMNS)} FROM {one.name}" for one in self.tables])
        return {
            one.name: Counter(map(tuple, found.rows)) for one, found in zip(self.tables, results, strict=True)
        }

    def searches(self):
        """Return for each index what its searches find, and what they should."""
        found = {}
        for one in self.indexed:
            document = "id" if one.index == "by key" else "rowid"
            shown = " AND flag" if one.index == "partial" else ""
            sources = (f"{one.name}_words('{{}}')", f"{one.name} WHERE word = '{{}}'{shown}")
            queries = [
                " UNION ALL ".join(f"SELECT '{w}', {document} FROM {source.format(w)}" for w in WORDS)
                for source in sources
            ]
            found[one.name] = [Counter(map(tuple, result.rows)) for result in self.db.batch(queries)]
        return found


def merge_table(start, end, now):
    merged = dict(now)
    for identity in {*start, *end}:
        before, after, current = start.get(identity), end.get(identity), now.get(identity)
        if before == after:
            continue
        if after is None and current is None:
            merged[identity] = before
        elif before is None:
            if current not in (after, None):
                raise NoRightResult
            merged.pop(identity, None)
        elif (
            after is None
            or current is None
            or any(a != b != c for a, b, c in zip(before, after, current, strict=True))
        ):
            raise NoRightResult
        else:
            merged[identity] = tuple(
                c if a == b else a for a, b, c in zip(before, after, current, strict=True)
            )
    return merged


def merge(tables, states, excluded):
    """Return the rows that the database should have after the undo."""
    merged, stored = {}, {}
    for one in tables:
        versions = [state[one.name] for state in states]
        rows = merged[one.name] = versions[-1] if one.name in excluded else merge_table(*versions)
        if any(row[1] is not None and row[1] not in merged[one.parent] for row in rows.values()):
            raise NoRightResult
        values = [(row[0], row[1] and merged[one.parent][row[1]][0], *row[2:]) for row in rows.values()]
        keys = [row[:2] if one.key == "composite" else row[:1] for row in values if one.key != "none"]
        for unique in (keys, [row[2:3] for row in values]):
            if any(n > 1 and None not in key for key, n in Counter(unique).items()):
                raise NoRightResult
        stored[one.name] = Counter(values)
    return stored


def check_indexes(after, earlier, excluded):
    for name, (found, right) in after.items():
        seen = [one[name] for one in earlier if name in one]
        if all(was_found == was_right for was_found, was_right in seen):
            assert found == right, name
        elif found != right and name not in excluded:  # the application had let the index go stale
            start, end, before = (was_found for was_found, _ in seen)
            assert found + end == before + start, name


def make_mistake(world, is_one_commit):
    """Return False if the schema's constraints refuse each kind of write that it has."""
    for _ in range(100):
        for _ in range(world.rng.randint(1, 2)):
            if not is_one_commit:
                world.commit()
            world.write()
        if world.pending:
            return True
    return False


def play(seed):
    """Make a mistake in a new database, write some more, and undo the mistake. Return the outcome."""
    world = World(seed)
    rng, db = world.rng, world.db
    states, searches, points = [], [], []

    def observe():
        world.commit()
        states.append(world.read(*states[::-1]))
        searches.append(world.searches())
        points.append(db.span().newest)

    observe()
    is_one_commit = rng.random() < 0.6
    if not make_mistake(world, is_one_commit):
        return "no mistake"
    observe()
    for _ in range(later := rng.randint(0, 3)):
        world.write()
    for one in world.tables:
        if one.index == "later":
            world.pending += [
                *one.index_definitions(),
                f"INSERT INTO {one.name}_words ({one.name}_words) VALUES ('rebuild')",
            ]
            world.indexed.append(one)
    observe()
    left_out = rng.choice(world.tables) if len(world.tables) > 1 and rng.random() < 0.25 else None
    excluded = [left_out.name] if left_out else []
    if left_out and left_out.index not in ("", "later"):
        excluded.append(f"{left_out.name}_words")
    try:
        expected = merge(world.tables, states, excluded)
    except NoRightResult:
        expected = None
    now = world.stored()
    refusal = ""
    try:
        db.undo(*points[:2], exclude=excluded)
    except raylite.UndoConflict as error:
        refusal = error.reason
    if refusal:
        if not (later or excluded):
            assert not all(one.triggers == EVENTS for one in world.indexed), (
                f"nothing is in the way: {refusal}"
            )
            assert "later" not in refusal
        assert (world.stored(), world.searches()) == (now, searches[-1])
        return "no right result" if expected is None else "refused"
    assert world.stored() == expected
    check_indexes(world.searches(), searches, excluded)
    return "undone"


def play_all(seeds):
    outcomes = Counter()
    for seed in seeds:
        try:
            outcomes[play(seed)] += 1
        except BaseException as error:
            error.add_note(f"seed {seed}")
            raise
    return outcomes


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n, marks=pytest.mark.release) for n in range(100, 1000, 100))]
)
def test_undo_matches_the_model(system, first, monkeypatch):
    monkeypatch.setattr(plan, "_BATCH_BYTES", 100)
    outcomes = play_all(range(first, first + 100))
    print(dict(outcomes))
    assert outcomes["undone"] > outcomes["refused"]
    assert outcomes["no right result"]


def keep_on(option):
    configured = apply.configured
    return apply, "configured", lambda connection, options: configured(connection, {**options, option: 1})


MUTANTS = {
    "triggers run": keep_on(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER),
    "cascades run": keep_on(apsw.SQLITE_DBCONFIG_ENABLE_FKEY),
    "a key identifies a row": (Identities, "is_same", lambda *_: True),
    "twins are not doubted": (Identities, "find_doubtful_ancestor", lambda *_: None),
    "no check of orphans": (foreign_keys.ForeignKeyCheck, "_check_orphans", lambda *_: None),
    "no check of returning rows": (foreign_keys.ForeignKeyCheck, "_check_returning_rows", lambda *_: None),
    "no check of later rows": (foreign_keys.ForeignKeyCheck, "_check_later_rows", lambda *_: None),
    "no check of lost rows": (foreign_keys.ForeignKeyCheck, "_check_lost_rows", lambda *_: None),
    "no check of indexes": (indexes.IndexCheck, "run", lambda *_: None),
}


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("mutant", MUTANTS)
def test_model_detects(system, mutant, monkeypatch):
    monkeypatch.setattr(*MUTANTS[mutant])
    with pytest.raises((AssertionError, raylite.Error)) as failure:
        play_all(range(2000))
    print(failure.value.__notes__)
