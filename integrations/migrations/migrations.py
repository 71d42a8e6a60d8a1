"""Apply numbered SQL files once each. The files and the table are compatible with `wrangler d1 migrations`.

A migration and the row that records it commit in one transaction. A client that applies the same migration
concurrently fails to insert that row, and changes nothing.

The same transaction stores the file's checksum in a second table, so that wrangler's table keeps its columns. Both
are ordinary tables, which forks, restores and exports carry together.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

import click

from raylite.client.database import AsyncDatabase
from raylite.files.dumps.input_files import read_sql_as_utf8
from raylite.files.transfers import ProgressCallback
from raylite.protocol import limits
from raylite.protocol.errors import (
    Cancelled,
    DatabaseNotFound,
    Error,
    Invalid,
    OutcomeUnknown,
    ParameterError,
    StatementError,
)
from raylite.protocol.query import RayliteGeneratedSql
from raylite.protocol.sql.splitting import read_sql_file_statements
from raylite.protocol.sql.tokens import first_word, is_empty_sql
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

MIGRATIONS_TABLE: Final = "d1_migrations"
CHECKSUMS_TABLE: Final = "d1_migrations_checksums"
SQL_FILE_SUFFIX: Final = ".sql"
_SQL_FILE_NAME_IN_SUBFOLDER: Final = "migration.sql"
"""The file name of a migration that has a folder of its own, as in Prisma and Drizzle."""
_DOWN_MIGRATION_SUFFIX: Final = ".down.sql"
"""The ending of a file that reverts a migration, as golang-migrate and sqlx write them."""
_MIGRATION_NUMBER_DIGITS: Final = 4
_DIGIT_SEQUENCE_REGEX: Final = re.compile(r"\d+")
_MAX_FILE_NAME_LENGTH: Final = 255
"""The maximum length of a file name. Numbers in migration names are padded to this length for sorting."""
_CREATE_MIGRATIONS_TABLE_SQL: Final = (
    f'CREATE TABLE IF NOT EXISTS "{MIGRATIONS_TABLE}"('
    "id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, "
    "applied_at TIMESTAMP DEFAULT CURRENT_TIMESTAMP NOT NULL);"
)
_CREATE_CHECKSUMS_TABLE_SQL: Final = (
    f'CREATE TABLE IF NOT EXISTS "{CHECKSUMS_TABLE}"'
    "(name TEXT PRIMARY KEY, migration_id INTEGER NOT NULL, sha256 TEXT NOT NULL) WITHOUT ROWID;"
)
_READ_CHECKSUMS_SQL: Final = RayliteGeneratedSql(
    f'SELECT c.name, c.sha256 FROM "{CHECKSUMS_TABLE}" c JOIN "{MIGRATIONS_TABLE}" m '
    "ON m.rowid = c.migration_id AND m.name = c.name"
)
"""The query for the checksums of applied migrations.

The join leaves out a migration whose row was deleted, even if wrangler has applied the migration again.
"""
_BOOKKEEPING_STATEMENT_COUNT: Final = 4
"""The number of statements that raylite puts before a migration's SQL, to record the migration as applied."""
_MAX_BATCHED_MIGRATION_BYTES: Final = 64 << 10
"""The size of the largest migration that is kept in memory and sent as a batch."""
_BATCHED_MIGRATION_TIMEOUT_SECONDS: Final = 5.0
"""The timeout of a migration that is sent as a batch. It is short, because a slower one is retried as an import."""


class Migration(NamedTuple):
    """One migration file. Its name is its path relative to the migrations folder.

    A database records its applied migrations by name. A staged migration is a temporary copy of the file
    that starts with the SQL to make that record.

    Attributes:
        batch_statements: The statements of a staged migration, or () if it must run as a file import.
        checksum: The checksum of the text, or "" if the file was not read.
        has_no_statements: Whether the original file has no statements. It is set only for a staged migration.
    """

    name: str
    path: Path
    batch_statements: tuple[str, ...] = ()
    checksum: str = ""
    has_no_statements: bool = False


def create_migration_file(folder: Path, message: str, now: datetime) -> Path:
    """Create an empty migration file with the next number, and its folder if necessary.

    Raises `ParameterError` if the message cannot be part of a file name, and `StorageFull` or `StorageFailed` if the
    file cannot be written.
    """
    name = message.strip().replace(" ", "_")
    if not name or "/" in name or "\0" in name:
        raise ParameterError(
            f"the migration message {message!r} cannot be used in a file name",
            "Give a message that is not empty and contains no slash.",
        )
    with translate_temp_file_os_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
        number = f"{_next_migration_number(folder):0{_MIGRATION_NUMBER_DIGITS}}"
        path = folder / f"{number}_{name}{SQL_FILE_SUFFIX}"
        time = now.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        with path.open("x") as file:
            file.write(f"-- Migration number: {number} \t {time}\n")
    return path


def list_migration_files(folder: Path) -> list[Migration]:
    """Return the SQL files in and below a folder, ordered by number. Hidden files and folders are left out.

    Raises `ParameterError` if there is no such folder, or if it has a framework's migrations instead.
    """
    if not folder.is_dir():
        raise ParameterError(
            f"the migrations folder {folder} does not exist",
            "Choose another folder, or run `raylite migrations create`.",
        )
    found = [Migration(path.relative_to(folder).as_posix(), path) for path in _walk_sql_files(folder)]
    if not any("/" not in _name_without_suffix(one.name) for one in found):
        _refuse_framework_folder(folder)
    return sorted(found, key=lambda one: _natural_sort_key(one.name))


def _refuse_framework_folder(folder: Path) -> None:
    """Raise `ParameterError` for Alembic's or Django's folder, where every database would look up to date."""
    if (folder / "env.py").is_file():
        raise ParameterError(
            f"the folder {folder} has Alembic's revisions, and no SQL migrations",
            "Use `raylite migrations alembic`. With `--check`, it lists the databases that are behind.",
        )
    if (folder / "__init__.py").is_file() and any(folder.glob("[0-9][0-9][0-9][0-9]_*.py")):
        raise ParameterError(
            f"the folder {folder} has Django's migrations, and no SQL migrations",
            "Use `manage.py migrate_tenants`. With `--check`, it lists the databases that are behind.",
        )


def _print_warning(message: str) -> None:
    click.echo(message, err=True)


async def find_pending_migrations(
    database: AsyncDatabase, folder: Path, warn: Callable[[str], None] = _print_warning
) -> list[Migration]:
    """Return the migrations in `folder` that the database has not applied, in order.

    Call `warn` for each file that is skipped, or has changed since it was applied.

    Raises:
        ParameterError: The database lists an applied `migration.sql` without its folder, so it is unknown
            which migration that was.
    """
    found = await asyncio.to_thread(migrations_with_checksums, list_migration_files(folder))
    missing, warnings = await select_pending_migrations(database, found)
    warnings += [
        changed_file_warning(name, "this database")
        for name in await select_changed_migrations(database, found)
    ]
    for warning in warnings:
        warn(warning)
    return missing


async def select_pending_migrations(
    database: AsyncDatabase, found: Sequence[Migration]
) -> tuple[list[Migration], list[str]]:
    """Return the migrations in `found` that the database has yet to apply, and a list of warnings.

    Each warning names a file that is no migration, such as a down migration. Raises `ParameterError` for a file that
    may be a pending migration, but cannot be applied.
    """
    applied = await _fetch_applied_names(database)
    names = {one.name for one in found}
    known = applied | names
    newest = max(filter(_is_top_level_sql_file, applied & names), key=_natural_sort_key, default=None)
    missing = []
    warnings = []
    for migration in found:
        if migration.name in applied:
            continue
        if reason := _reason_to_skip_migration(migration.name, known):
            warnings.append(f"Warning: skipped {migration.name!r}: {reason}.")
        else:
            _check_can_be_applied(migration.name, newest)
            missing.append(migration)
    if _SQL_FILE_NAME_IN_SUBFOLDER in applied - names and any("/" in one.name for one in missing):
        raise ParameterError(
            f"the table {MIGRATIONS_TABLE} lists an applied migration as "
            f"{_SQL_FILE_NAME_IN_SUBFOLDER!r} without a folder name, "
            "so raylite cannot tell which migration was applied and might apply it twice",
            "Run this SQL first, with the migration's folder name in place of FOLDER: "
            f"UPDATE {MIGRATIONS_TABLE} SET name = 'FOLDER/{_SQL_FILE_NAME_IN_SUBFOLDER}' "
            f"WHERE name = '{_SQL_FILE_NAME_IN_SUBFOLDER}'",
        )
    return missing, warnings


def migrations_with_checksums(found: Sequence[Migration]) -> list[Migration]:
    """Return the migrations with their checksums. An unreadable file gets none, and fails when it is applied."""
    return [one._replace(checksum=_compute_file_checksum(one.path)) for one in found]


async def select_changed_migrations(database: AsyncDatabase, found: Sequence[Migration]) -> list[str]:
    """Return the names of the migrations in `found` whose files differ from what the database has applied.

    A migration that wrangler or an earlier release applied has no checksum, and counts as unchanged.
    """
    try:
        stored = {str(name): checksum for name, checksum in await database.prepare(_READ_CHECKSUMS_SQL).raw()}
    except StatementError as error:
        if not any(f"no such table: {one}" in error.message for one in (MIGRATIONS_TABLE, CHECKSUMS_TABLE)):
            raise
        return []
    return [one.name for one in found if one.checksum and stored.get(one.name, one.checksum) != one.checksum]


def changed_file_warning(name: str, databases: str) -> str:
    """Return the warning that a migration file has changed since it was applied to `databases`."""
    return (
        f"Warning: {name!r} has changed since it was applied to {databases}, and will not run there again. "
        "Restore the file, and put the change in a new migration."
    )


async def apply_migration(
    database: AsyncDatabase,
    migration: Migration,
    progress: ProgressCallback | None = None,
    on_over_limit: Callable[[], object] = lambda: None,
) -> bool:
    """Apply a migration in one transaction. Return True, or False if another client applied it first.

    Call `on_over_limit` if the migration leaves the database above its size limit.

    Raises:
        ParameterError: The file has no statements.
        OutcomeUnknown: The migration may or may not have been applied.
        Error: Importing the SQL file failed for another reason, and nothing was applied.
    """
    with tempfile.TemporaryDirectory(prefix="raylite-migration-") as folder:
        staged = await asyncio.to_thread(
            _write_copy_with_bookkeeping_sql, migration, Path(folder, migration.path.name)
        )
        return await apply_staged_migration(database, staged, progress, on_over_limit)


def stage_migration_files(found: Sequence[Migration], folder: Path) -> list[Migration]:
    """Validate migration files, copy them into `folder`, and return the copies.

    Each copy starts with SQL that records it as applied. With the copies, all databases get the same SQL
    even if a file is edited meanwhile.

    Raises:
        ParameterError: A file cannot be read, or is not valid SQL text.
    """
    staged = []
    for index, migration in enumerate(found):
        copy = folder / f"{index}{SQL_FILE_SUFFIX}"
        try:
            staged.append(
                _write_copy_with_bookkeeping_sql(migration, copy)._replace(
                    batch_statements=_read_statements_if_batchable(copy, migration.name)
                )
            )
        except Invalid as error:
            raise ParameterError(f"the migration {migration.path} is invalid: {error.summary}") from error
    return staged


def _read_statements_if_batchable(path: Path, name: str) -> tuple[str, ...]:
    """Validate a migration file, and return its statements for one batch, or () if it needs a file import.

    Only a small migration of CREATE and ALTER statements is batched. Other statements could behave
    differently in a batch, because an import has its own rules for foreign keys, PRAGMAs and transactions.
    """
    is_small = path.stat().st_size <= _MAX_BATCHED_MIGRATION_BYTES
    with translate_temp_file_os_errors(path), path.open("rb") as file:
        found = tuple(
            one.sql for one in read_sql_file_statements(file, name) if is_small and not is_empty_sql(one.sql)
        )
    own = found[_BOOKKEEPING_STATEMENT_COUNT:]
    return found if all(first_word(one) in ("CREATE", "ALTER") for one in own) else ()


async def apply_staged_migration(
    database: AsyncDatabase,
    migration: Migration,
    progress: ProgressCallback | None = None,
    on_over_limit: Callable[[], object] = lambda: None,
) -> bool:
    """Apply a migration whose file already starts with the SQL that records it as applied.

    If possible, send it as a batch, which takes one round trip where a file import takes four. A failed
    batch is retried as an import, which has a longer timeout, may exceed the size limit, and reports the line of an
    error. The unique index of the migrations table lets only one attempt take effect.

    See `apply_migration` for the result and errors.
    """
    # Not checked by `stage_migration_files`, because a blank file that is already applied does no harm.
    if migration.has_no_statements:
        raise ParameterError(
            f"the migration {migration.name!r} has no SQL statements",
            "Save its SQL, or delete the file. To record a migration that does nothing, write `SELECT 1;` in it.",
        )
    is_in_doubt = False
    if migration.batch_statements:
        try:
            await database.batch(
                map(database.prepare, migration.batch_statements),
                timeout=min(_BATCHED_MIGRATION_TIMEOUT_SECONDS, database.seconds),
            )
        except (Cancelled, DatabaseNotFound):
            raise
        except Error as error:
            is_in_doubt = error.may_have_applied
        else:
            return True
    return await _apply_through_sql_file_import(database, migration, progress, on_over_limit) or is_in_doubt


async def _apply_through_sql_file_import(
    database: AsyncDatabase,
    migration: Migration,
    progress: ProgressCallback | None,
    on_over_limit: Callable[[], object],
) -> bool:
    try:
        imported = await database.import_file(
            migration.path, name=migration.name, progress=progress, ignore_size_limit=True
        )
    except (OutcomeUnknown, StatementError) as error:
        try:
            is_there = migration.name in await _fetch_applied_names(database)
        except Error:
            raise error from None
        if not is_there:
            raise
        return isinstance(error, OutcomeUnknown)
    if imported.over_size_limit:
        on_over_limit()
    return True


async def _fetch_applied_names(database: AsyncDatabase) -> frozenset[str]:
    """Read the names of the applied migrations from the database's primary."""
    try:
        rows = await database.prepare(RayliteGeneratedSql(f'SELECT name FROM "{MIGRATIONS_TABLE}"')).raw()
    except StatementError as error:
        if f"no such table: {MIGRATIONS_TABLE}" not in error.message:
            raise
        return frozenset()
    return frozenset(str(row[0]) for row in rows)


def _walk_sql_files(folder: Path, ancestors: tuple[str, ...] = ()) -> Iterator[Path]:
    real = os.path.realpath(folder)
    if real in ancestors:  # a symbolic link forms a cycle
        return
    try:
        paths = [path for path in folder.iterdir() if not path.name.startswith(".")]
    except OSError as error:
        raise ParameterError(f"cannot read the folder {folder}: {error.strerror}") from error
    for path in paths:
        if path.is_dir():
            yield from _walk_sql_files(path, (*ancestors, real))
        elif path.suffix.lower() == SQL_FILE_SUFFIX:
            yield path


def _natural_sort_key(name: str) -> tuple[str, str]:
    """Return a sort key that compares numbers by value: `9_b` comes before `10_a`, and `V1_9` before `V1_10`."""
    return _DIGIT_SEQUENCE_REGEX.sub(lambda number: number[0].zfill(_MAX_FILE_NAME_LENGTH), name), name


def _name_without_suffix(name: str) -> str:
    """Return a migration's name without its suffix: `1_a` for `1_a.sql`, `1_a.SQL` and `1_a/migration.sql`."""
    folder, _, file = name.rpartition("/")
    return folder if folder and file.lower() == _SQL_FILE_NAME_IN_SUBFOLDER else name[: -len(SQL_FILE_SUFFIX)]


def _is_top_level_sql_file(name: str) -> bool:
    return "/" not in name and name.endswith(SQL_FILE_SUFFIX)


def _reason_to_skip_migration(name: str, known: frozenset[str]) -> str | None:
    """Return why a file that is not recorded as applied is no migration of its own, or None if it may be one.

    Args:
        name: The file's path relative to the migrations folder.
        known: The names of all migration files and of all applied migrations.
    """
    if name.lower().endswith(_DOWN_MIGRATION_SUFFIX):
        base = name[: -len(_DOWN_MIGRATION_SUFFIX)]
        for forward in (base + SQL_FILE_SUFFIX, f"{base}.up{SQL_FILE_SUFFIX}"):
            if forward in known:
                return f"the file reverts the migration {forward!r}"
    if _is_top_level_sql_file(name):
        return None
    stem = _name_without_suffix(name)
    if "/" in stem and (owner := f"{name.partition('/')[0]}/{_SQL_FILE_NAME_IN_SUBFOLDER}") in known:
        return f"the file belongs to the migration {owner!r}"
    if "/" not in stem and stem + SQL_FILE_SUFFIX in known:
        return f"the file counts as a duplicate of the migration {stem + SQL_FILE_SUFFIX!r}"
    return None


def _check_can_be_applied(name: str, newest: str | None) -> None:
    """Raise `ParameterError` if a pending file is misnamed, or may have been applied in another way.

    wrangler by default sees only top-level `NAME.sql` files, so the user may have applied another file by hand.
    `newest` is the last top-level file that the database has applied, or None.
    """
    stem = _name_without_suffix(name)
    if "/" in stem:
        raise ParameterError(
            f"the file {name!r} is not named NAME{SQL_FILE_SUFFIX} or NAME/{_SQL_FILE_NAME_IN_SUBFOLDER}",
            "Nothing was applied. If it is a migration, rename it. Otherwise move it out of the migrations folder, "
            "or into a subfolder whose name starts with a dot.",
        )
    if newest and not _is_top_level_sql_file(name) and _natural_sort_key(name) < _natural_sort_key(newest):
        raise ParameterError(
            f"the migration {name!r} is not recorded as applied, but the later migration {newest!r} is",
            f"Nothing was applied. To apply it now, rename it to {stem + SQL_FILE_SUFFIX!r}. "
            "If it was applied in another way, move it out of the migrations folder.",
        )


def _write_copy_with_bookkeeping_sql(migration: Migration, target: Path) -> Migration:
    """Copy a migration to `target` with a prefix of SQL that records it as applied, and return the copy.

    The prefix adds no line, so errors keep their line numbers. That SQL is not appended, because an
    unclosed comment at the end of the migration would hide it.
    """
    text = read_sql_as_utf8(migration.path, limits.TRANSFER_BYTES)
    name = migration.name.replace("'", "''")
    checksum = _normalized_sql_checksum(text)
    record = (
        f"{_CREATE_MIGRATIONS_TABLE_SQL} INSERT INTO \"{MIGRATIONS_TABLE}\" (name) VALUES ('{name}'); "
        f"{_CREATE_CHECKSUMS_TABLE_SQL} "
        f"INSERT OR REPLACE INTO \"{CHECKSUMS_TABLE}\" VALUES ('{name}', last_insert_rowid(), '{checksum}'); "
    )
    with translate_temp_file_os_errors(target):
        target.write_bytes(record.encode() + text)
    has_no_statements = is_empty_sql(text.decode(errors="replace"))
    return Migration(migration.name, target, checksum=checksum, has_no_statements=has_no_statements)


def _normalized_sql_checksum(text: bytes) -> str:
    """Return a checksum that ignores what git and editors change: line endings and white space at both ends."""
    return hashlib.sha256(text.replace(b"\r\n", b"\n").strip()).hexdigest()


def _compute_file_checksum(path: Path) -> str:
    try:
        return _normalized_sql_checksum(read_sql_as_utf8(path, limits.TRANSFER_BYTES))
    except Invalid:
        return ""


def _next_migration_number(folder: Path) -> int:
    """Return the highest number that starts a migration's name, plus one."""
    names = [one.name for one in list_migration_files(folder) if "/" not in _name_without_suffix(one.name)]
    numbers = (int(found[0]) for found in map(_DIGIT_SEQUENCE_REGEX.match, names) if found)
    return max(numbers, default=0) + 1
