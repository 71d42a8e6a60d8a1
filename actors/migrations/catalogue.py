"""The catalogue's schema, as numbered migrations.

To change the schema, append a migration and raise `DATA_FORMAT_VERSION`. Never edit a migration that has been released.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from raylite.protocol.errors import ConstraintError, OutcomeUnknown
from raylite.protocol.query import Statement, Value
from raylite.protocol.versions import check_stored_format_version

SqlTransactionRunner = Callable[..., Awaitable[Sequence[tuple[Value, ...]]]]
"""Runs statements in one durable transaction, and returns the rows of the last."""

MIGRATIONS: Final[tuple[tuple[str, ...], ...]] = (
    # 1 and 2: formats 1 and 2 have these tables but record no number, hence IF NOT EXISTS.
    (
        """CREATE TABLE IF NOT EXISTS databases (
          id TEXT PRIMARY KEY, name TEXT NOT NULL UNIQUE, members BLOB, region TEXT NOT NULL,
          replicas TEXT NOT NULL, replication TEXT NOT NULL, created_us INTEGER NOT NULL
        ) STRICT""",
        """CREATE TABLE IF NOT EXISTS forks (
          id TEXT PRIMARY KEY, parent TEXT NOT NULL, bookmark TEXT NOT NULL, time_us INTEGER NOT NULL
        ) STRICT""",
        "CREATE TABLE IF NOT EXISTS deleted (id TEXT PRIMARY KEY, members BLOB, deleted_us INTEGER NOT NULL) STRICT",
        "CREATE TABLE IF NOT EXISTS asleep (id TEXT PRIMARY KEY, since_us INTEGER NOT NULL) STRICT",
        "CREATE TABLE IF NOT EXISTS rebuilt (id TEXT PRIMARY KEY, rebuilt TEXT NOT NULL) STRICT",
        "CREATE TABLE IF NOT EXISTS systems (id TEXT PRIMARY KEY) STRICT",
        """CREATE TABLE IF NOT EXISTS tokens (
          id TEXT PRIMARY KEY, name TEXT NOT NULL UNIQUE, digest BLOB NOT NULL, scope TEXT NOT NULL,
          database_id TEXT NOT NULL, created_us INTEGER NOT NULL, expires_us INTEGER NOT NULL
        ) STRICT""",
    ),
    (
        "CREATE TABLE IF NOT EXISTS told (id TEXT PRIMARY KEY) STRICT",
        """CREATE TABLE IF NOT EXISTS former (
          id TEXT PRIMARY KEY, name TEXT NOT NULL, region TEXT NOT NULL, replication TEXT NOT NULL, became TEXT NOT NULL
        ) STRICT""",
    ),
    # 3: recoveries name the version of their first entry. Only those of format 1 lack the key `former`.
    (
        """UPDATE rebuilt SET rebuilt = json_insert(rebuilt, '$.piece_version', 1)
        WHERE json_type(rebuilt, '$.former') IS NULL""",
    ),
    # 4: a state replaces the marker tables, databases have a placement, and their number is known without a scan.
    (
        "ALTER TABLE databases ADD COLUMN state TEXT NOT NULL DEFAULT 'hibernated'",
        "ALTER TABLE databases ADD COLUMN placement TEXT NOT NULL DEFAULT 'auto'",
        "ALTER TABLE databases ADD COLUMN hosts TEXT NOT NULL DEFAULT '{}'",
        """UPDATE databases SET state = iif(id IN (SELECT id FROM asleep),
          iif(members IS NULL, 'creating', 'hibernated'), iif(members IS NULL, 'recovering', 'active'))""",
        "DROP TABLE asleep",
        "CREATE INDEX awake ON databases (name) WHERE state IN ('active', 'recovering')",
        "ALTER TABLE deleted ADD COLUMN told INTEGER NOT NULL DEFAULT 0",
        "UPDATE deleted SET told = 1 WHERE id IN (SELECT id FROM told)",
        "DROP TABLE told",
        "CREATE TABLE totals (databases INTEGER NOT NULL) STRICT",
        "INSERT INTO totals SELECT count(*) FROM databases",
        "CREATE TRIGGER added AFTER INSERT ON databases BEGIN UPDATE totals SET databases = databases + 1; END",
        "CREATE TRIGGER removed AFTER DELETE ON databases BEGIN UPDATE totals SET databases = databases - 1; END",
    ),
    # 5: a tombstone keeps the placement. Earlier tombstones did not record it.
    ("ALTER TABLE former ADD COLUMN placement TEXT NOT NULL DEFAULT 'auto'",),
    # 6: durability, residency and moves between regions.
    (
        "ALTER TABLE databases ADD COLUMN durability TEXT NOT NULL DEFAULT 'multi-region'",
        "ALTER TABLE databases ADD COLUMN allowed_regions TEXT NOT NULL DEFAULT ''",
        "ALTER TABLE databases ADD COLUMN moving_to TEXT NOT NULL DEFAULT ''",
        "ALTER TABLE former ADD COLUMN durability TEXT NOT NULL DEFAULT 'multi-region'",
        "ALTER TABLE former ADD COLUMN allowed_regions TEXT NOT NULL DEFAULT ''",
        "CREATE INDEX moving ON databases (name) WHERE moving_to != ''",
        """CREATE INDEX confined ON databases (durability, region, allowed_regions)
          WHERE durability = 'region' OR allowed_regions != ''""",
    ),
    # 7: the limits of a database.
    (
        "ALTER TABLE databases ADD COLUMN limits TEXT NOT NULL DEFAULT '{}'",
        "ALTER TABLE former ADD COLUMN limits TEXT NOT NULL DEFAULT '{}'",
    ),
    # 8: usage. The keys begin with the hour, so that a report changes few pages.
    (
        """CREATE TABLE usage_hours (
          hour INTEGER, id TEXT, region TEXT, role TEXT, first_size INTEGER, max_size INTEGER, requests INTEGER,
          read_queries INTEGER, write_queries INTEGER, rows_read INTEGER, rows_written INTEGER, response_bytes INTEGER,
          ms REAL, ms_histogram TEXT, response_bytes_histogram TEXT, PRIMARY KEY (hour, id, region, role)
        ) STRICT, WITHOUT ROWID""",
        """CREATE TABLE usage_statements (
          hour INTEGER, id TEXT, region TEXT, role TEXT, sql TEXT, runs INTEGER, ms REAL, slowest_ms REAL,
          rows_read INTEGER, rows_written INTEGER, returned INTEGER, PRIMARY KEY (hour, id, region, role, sql)
        ) STRICT, WITHOUT ROWID""",
        """CREATE TABLE usage_sizes (
          id TEXT PRIMARY KEY, first_hour INTEGER, size INTEGER, resized_us INTEGER
        ) STRICT, WITHOUT ROWID""",
        """CREATE TABLE usage_sources (
          source TEXT PRIMARY KEY, number INTEGER NOT NULL, hour INTEGER
        ) STRICT, WITHOUT ROWID""",
    ),
    # 9: the ids of databases in jurisdictions whose SQL is still stored. The usage collector erases it.
    (
        "CREATE TABLE usage_to_erase (id TEXT PRIMARY KEY) STRICT",
        "INSERT INTO usage_to_erase SELECT DISTINCT id FROM usage_hours WHERE id LIKE '%c01d570e00'",
    ),
    # 10: the gateways that every storage node runs.
    ("CREATE TABLE gateways (port INTEGER PRIMARY KEY, options TEXT NOT NULL) STRICT",),
    # 11: the last verified backup of each cold store.
    ("CREATE TABLE backups (jurisdiction TEXT PRIMARY KEY, time_us INTEGER NOT NULL) STRICT",),
    # 12: gateways fetch only the tokens that have changed, and tokens end with their database's tombstone.
    (
        """CREATE TABLE token_changes (
          number INTEGER PRIMARY KEY, stamp INTEGER NOT NULL DEFAULT (random()), id TEXT NOT NULL
        ) STRICT""",
        "INSERT INTO token_changes VALUES (0, 0, '')",
        """CREATE TRIGGER token_logged AFTER INSERT ON token_changes BEGIN
          DELETE FROM token_changes WHERE number <= new.number - 2000; END""",
        """CREATE TRIGGER token_added AFTER INSERT ON tokens BEGIN
          INSERT INTO token_changes (id) VALUES (new.id); END""",
        """CREATE TRIGGER token_replaced AFTER UPDATE ON tokens BEGIN
          INSERT INTO token_changes (id) VALUES (old.id), (new.id); END""",
        """CREATE TRIGGER token_removed AFTER DELETE ON tokens BEGIN
          INSERT INTO token_changes (id) VALUES (old.id); END""",
        "CREATE INDEX tokens_of_database ON tokens (database_id)",
        "CREATE INDEX former_ids ON former (became)",
        """CREATE TRIGGER forgotten AFTER DELETE ON former BEGIN DELETE FROM tokens
          WHERE database_id IN (SELECT old.id UNION ALL SELECT id FROM former WHERE became = old.id); END""",
    ),
    # 13: the durations of each statement, and the number of failed requests for each error class.
    (
        "ALTER TABLE usage_statements ADD COLUMN ms_histogram TEXT NOT NULL DEFAULT '{}'",
        "ALTER TABLE usage_hours ADD COLUMN error_histogram TEXT NOT NULL DEFAULT '{}'",
    ),
    # 14: erasures, and their remaining steps. An erasure's record ends with its last step and its tombstone.
    (
        """CREATE TABLE erasures (
          id TEXT PRIMARY KEY, head TEXT NOT NULL, name TEXT NOT NULL, erased_us INTEGER NOT NULL
        ) STRICT""",
        "CREATE INDEX erased_together ON erasures (head)",
        """CREATE TABLE erasure_steps (
          place TEXT, id TEXT, due_us INTEGER NOT NULL, PRIMARY KEY (id, place)
        ) STRICT, WITHOUT ROWID""",
        "CREATE INDEX steps_of_place ON erasure_steps (place, due_us)",
        """CREATE TRIGGER step_removed AFTER DELETE ON erasure_steps BEGIN DELETE FROM erasures WHERE id = old.id
          AND NOT EXISTS (SELECT 1 FROM erasure_steps WHERE id = old.id)
          AND NOT EXISTS (SELECT 1 FROM deleted WHERE id = old.id); END""",
        """CREATE TRIGGER tombstone_removed AFTER DELETE ON deleted BEGIN DELETE FROM erasures WHERE id = old.id
          AND NOT EXISTS (SELECT 1 FROM erasure_steps WHERE id = old.id); END""",
    ),
    # 15: a token that is derived from a token for a pattern keeps that pattern.
    ("ALTER TABLE tokens ADD COLUMN creator_pattern TEXT NOT NULL DEFAULT ''",),
    # 16: when the archive of a hibernating database must next be inspected for expired history.
    (
        """CREATE TABLE history_expiry (
          id TEXT PRIMARY KEY, inspected_at REAL NOT NULL, due_at REAL, retention_seconds REAL NOT NULL,
          has_woken INTEGER NOT NULL
        ) STRICT, WITHOUT ROWID""",
        """CREATE TRIGGER woken AFTER UPDATE OF state ON databases WHEN new.state != old.state BEGIN
          UPDATE history_expiry SET has_woken = 1 WHERE id = old.id AND NOT has_woken; END""",
        """CREATE TRIGGER expiry_removed AFTER DELETE ON databases BEGIN
          DELETE FROM history_expiry WHERE id = old.id; END""",
    ),
    # 17: the system's retention and settings, for a recovery.
    (
        """CREATE TABLE settings (
          id INTEGER PRIMARY KEY CHECK (id = 1), retention_seconds REAL NOT NULL, changed TEXT NOT NULL
        ) STRICT""",
    ),
)

_CREATE_MIGRATIONS_TABLE: Final = "CREATE TABLE IF NOT EXISTS migrations (number INTEGER PRIMARY KEY) STRICT"


async def migrate(run: SqlTransactionRunner, migrations: Sequence[Sequence[str]] = MIGRATIONS) -> None:
    """Apply the schema migrations that the catalogue lacks.

    If it lacks none, nothing is written, so that the catalogue can be opened on a full disk. The migrations
    commit in one transaction with their numbers. A crash leaves all of them or none, and the primary key
    rejects a second attempt after an unknown outcome.

    Raises:
        UnsupportedVersion: A later release has migrated the catalogue.
    """
    while (applied := await _count_applied_migrations(run)) < len(migrations):
        statements = [Statement(_CREATE_MIGRATIONS_TABLE, ())]
        for number, migration in enumerate(migrations[applied:], applied + 1):
            statements.append(Statement("INSERT INTO migrations VALUES (?)", (number,)))
            statements += [Statement(sql, ()) for sql in migration]
        try:
            await run(*statements)
        except OutcomeUnknown:
            continue
        except ConstraintError:
            if await _count_applied_migrations(run) == applied:  # the migration itself failed
                raise
    check_stored_format_version("the catalogue", applied, len(migrations))


async def _count_applied_migrations(run: SqlTransactionRunner) -> int:
    if not await run(Statement("SELECT 1 FROM sqlite_schema WHERE name = 'migrations'", ())):
        return 0
    ((number,),) = await run(Statement("SELECT max(number) FROM migrations", ()))
    assert isinstance(number, int), "the table is created with its first row"
    return number
