"""Migrations: each applied once, whole, with the row that notes it. In one process, without Ray."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest
from tests.support.driver import Driver
from tests.support.local_system import LocalSystem

from raylite.client.database import AsyncDatabase
from raylite.integrations.migrations import migrations
from raylite.protocol.errors import ConstraintError, NoQuorum, OutcomeUnknown, ParameterError, StatementError

NOW = datetime(2026, 1, 2, 3, 4, 5, 678901, UTC)


def run(directory: Path, case: Callable[[AsyncDatabase], Awaitable[None]]) -> None:
    async def main() -> None:
        system = LocalSystem(directory / "system")
        await system.start()
        driver = Driver(system)
        try:
            system.start_primary()
            await case(driver.database())
        finally:
            await driver.close()
            await system.stop()

    asyncio.run(main())


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Three migrations; the third cannot be applied."""
    made = tmp_path / "migrations"
    made.mkdir()
    (made / "0001_users.sql").write_text("CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT) -- no end")
    trigger = "CREATE TRIGGER t AFTER INSERT ON users BEGIN UPDATE users SET name = 'x;y'; END;"
    (made / "0002_trigger.sql").write_text(f"-- a comment; with a semicolon\n{trigger}\r\n")
    (made / "0003_it's_wrong.sql").write_text(
        "INSERT INTO users VALUES (1, 'a'); INSERT INTO nowhere VALUES (1);"
    )
    (made / "notes.txt").write_text("not a migration")
    return made


async def rows(database: AsyncDatabase, sql: str) -> list[object]:
    return [row[0] for row in await database.prepare(sql).raw()]


async def names(database: AsyncDatabase, folder: Path) -> list[str]:
    return [path.name for path in await migrations.find_pending_migrations(database, folder)]


def test_migrations_are_applied_in_order_and_the_one_that_fails_changes_nothing(
    tmp_path: Path, folder: Path
) -> None:
    async def case(database: AsyncDatabase) -> None:
        first, second, wrong = await migrations.find_pending_migrations(database, folder)
        assert await rows(database, "SELECT count(*) FROM sqlite_schema") == [0]  # to ask writes nothing
        assert await migrations.apply_migration(database, first)
        assert await names(database, folder) == [second.name, wrong.name]
        assert await migrations.apply_migration(database, second)
        with pytest.raises(StatementError, match="no such table: nowhere"):
            await migrations.apply_migration(database, wrong)
        assert await rows(database, "SELECT count(*) FROM users") == [0]
        assert await names(database, folder) == [wrong.name]
        wrong.path.write_text("INSERT INTO users VALUES (1, 'a')")
        assert await migrations.apply_migration(database, wrong)
        assert await rows(database, "SELECT name FROM users") == ["x;y"]
        applied = "SELECT name FROM d1_migrations WHERE applied_at > '2026' ORDER BY id"
        assert await rows(database, applied) == [first.name, second.name, wrong.name]
        assert await names(database, folder) == []

    run(tmp_path, case)


def test_a_table_that_is_made_anew_takes_no_rows_with_it_that_refer_to_it(
    tmp_path: Path, folder: Path
) -> None:
    """Prisma and drizzle write such files; where they switch foreign keys off is no place where SQLite can."""
    (folder / "0001_users.sql").write_text(
        "CREATE TABLE users (id INTEGER PRIMARY KEY); INSERT INTO users VALUES (1);"
        "CREATE TABLE posts (author REFERENCES users (id) ON DELETE CASCADE); INSERT INTO posts VALUES (1);"
    )
    (folder / "0002_trigger.sql").write_text(
        "-- CreateTable\nCREATE TABLE other (id);\n-- RedefineTables\nPRAGMA defer_foreign_keys=ON;\n"
        "PRAGMA foreign_keys=OFF;\nCREATE TABLE new_users (id INTEGER PRIMARY KEY, name TEXT);\n"
        "INSERT INTO new_users (id) SELECT id FROM users;\nDROP TABLE users;\n"
        "ALTER TABLE new_users RENAME TO users;\nPRAGMA foreign_keys=ON;\nPRAGMA defer_foreign_keys=OFF;\n"
    )

    async def case(database: AsyncDatabase) -> None:
        first, second, wrong = await migrations.find_pending_migrations(database, folder)
        wrong.path.write_text("INSERT INTO nowhere VALUES (1)")
        assert await migrations.apply_migration(database, first)
        assert await migrations.apply_migration(database, second)
        assert await rows(database, "SELECT author FROM posts") == [1]
        with pytest.raises(ConstraintError):
            await database.prepare("INSERT INTO posts VALUES (2)").run()
        with pytest.raises(StatementError, match=r"line 1 of 0003_it's_wrong\.sql: no such table: nowhere"):
            await migrations.apply_migration(database, wrong)

    run(tmp_path, case)


def test_a_migration_that_ends_within_a_comment_is_noted(tmp_path: Path, folder: Path) -> None:
    """What notes it became a part of that comment, and it was applied again each time."""
    (folder / "0002_trigger.sql").write_bytes(
        b"\xef\xbb\xbfINSERT INTO users (name) VALUES ('once') /* the end"
    )

    async def case(database: AsyncDatabase) -> None:
        first, second, _ = await migrations.find_pending_migrations(database, folder)
        assert [await migrations.apply_migration(database, path) for path in (first, second, second)] == [
            True,
            True,
            False,
        ]
        assert await rows(database, "SELECT name FROM users") == ["once"]

    run(tmp_path, case)


def test_of_two_who_apply_one_at_the_same_time_one_does(tmp_path: Path, folder: Path) -> None:
    (folder / "0002_trigger.sql").write_text("INSERT INTO users (name) VALUES ('once')")

    async def case(database: AsyncDatabase) -> None:
        first, second, _ = await migrations.find_pending_migrations(database, folder)
        for path in (first, second):
            done = await asyncio.gather(*(migrations.apply_migration(database, path) for _ in range(3)))
            assert sorted(done) == [False, False, True]
        assert await rows(database, "SELECT name FROM users") == ["once"]

    run(tmp_path, case)


@pytest.mark.slow
@pytest.mark.parametrize("applied", [True, False, None])
def test_whether_it_was_applied_is_looked_up_when_nobody_says(
    tmp_path: Path, folder: Path, monkeypatch: pytest.MonkeyPatch, applied: bool | None
) -> None:
    """None: nor can that be looked up."""
    done = AsyncDatabase.import_file

    async def lost(database: AsyncDatabase, path: Path, **options: object) -> None:
        if applied:
            await done(database, path)
        raise OutcomeUnknown("shop", "the connection broke")

    monkeypatch.setattr(AsyncDatabase, "import_file", lost)

    async def away(_database: AsyncDatabase) -> frozenset[str]:
        raise NoQuorum("shop", 2, 3)

    async def case(database: AsyncDatabase) -> None:
        first, *_ = await migrations.find_pending_migrations(database, folder)
        if applied is None:
            monkeypatch.setattr(migrations, "_fetch_applied_names", away)
        if applied:
            assert await migrations.apply_migration(database, first)
        else:
            with pytest.raises(OutcomeUnknown):
                await migrations.apply_migration(database, first)

    run(tmp_path, case)


def test_a_new_migration_has_the_next_number_as_wrangler_counts(tmp_path: Path, folder: Path) -> None:
    made = migrations.create_migration_file(folder, "add an index", NOW)
    assert made.name == "0004_add_an_index.sql"
    assert made.read_text() == "-- Migration number: 0004 \t 2026-01-02T03:04:05.678Z\n"
    (folder / "12000_far.sql").write_text("")
    assert migrations.create_migration_file(folder, "x", NOW).name == "12001_x.sql"
    assert (
        migrations.create_migration_file(tmp_path / "new" / "folder", "first", NOW).name == "0001_first.sql"
    )
    for wrong in ("", "  ", "../x", "a\0b"):
        with pytest.raises(ParameterError, match="cannot be used in a file name"):
            migrations.create_migration_file(folder, wrong, NOW)
    with pytest.raises(ParameterError, match=r"the migrations folder .*missing does not exist"):
        migrations.list_migration_files(tmp_path / "missing")


@pytest.fixture
def migrate(database, served, tmp_path):
    """Add files that log their own names, apply a folder, and return the whole log."""
    database.exec("CREATE TABLE log (name)")

    async def apply(folder):
        target = served.drivers[-1].database()
        for migration in await migrations.find_pending_migrations(target, folder):
            assert await migrations.apply_migration(target, migration)
        return await rows(target, "SELECT name FROM log ORDER BY rowid")

    def migrate(*added, folder=""):
        for name in added:
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"INSERT INTO log VALUES ('{name}')")
        return served.run(lambda: apply(tmp_path / folder))

    return migrate


@pytest.mark.slow
def test_all_layouts_are_applied_once_in_numeric_order(migrate, tmp_path, capsys):
    ordered = [
        "1_a.sql",
        "02_b/migration.sql",
        "3_C.SQL",
        "9-d.sql",
        "10_e/migration.sql",
        "V9.sql",
        "V10.sql",
    ]
    (tmp_path / "loop").symlink_to(tmp_path)
    assert migrate(*ordered, "._1_a.sql", ".old/migration.sql") == ordered
    assert migrate() == ordered
    assert capsys.readouterr().err == ""
    assert migrations.create_migration_file(tmp_path, "f", NOW).name == "0011_f.sql"


@pytest.mark.parametrize(
    "ordered",
    [
        ["schema.sql", "schema2.sql", "schema10.sql"],
        ["V1_9__a.sql", "V1_10__b.sql", "V2_1__c.sql"],
        ["2026-9-30_a.sql", "2026-10-01_b.sql"],
    ],
)
def test_names_sort_as_text_with_every_number_by_value(tmp_path, ordered):
    for name in ordered:
        (tmp_path / name).touch()
    assert [one.name for one in migrations.list_migration_files(tmp_path)] == ordered


def test_other_sql_files_are_named_and_not_applied(migrate, capsys):
    others = ["1_a/down.sql", "2_b/migration.sql"]
    assert migrate("1_a/migration.sql", "2_b.sql", *others) == ["1_a/migration.sql", "2_b.sql"]
    warnings = capsys.readouterr().err
    assert all(f"skipped {name!r}" in warnings for name in others)


def test_copied_migration_does_not_run_twice(migrate, tmp_path, capsys):
    before = migrate("10_c.sql", "11_copy.sql")
    (tmp_path / "11_copy.sql").unlink()
    new = ["9_b.sql", "12_d/migration.sql"]
    assert migrate("11_copy/migration.sql", *new) == before + new
    assert "skipped '11_copy/migration.sql'" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["1_a/migration.sql", "2_B.SQL", "12_d/up.sql", "archive/0_x/migration.sql"])
def test_pending_file_that_cannot_be_applied_is_an_error(migrate, tmp_path, name):
    before = migrate("10_c.sql")
    with pytest.raises(ParameterError, match=f"{name}.*Nothing was applied"):
        migrate("0_first.sql", name)
    (tmp_path / "0_first.sql").unlink()
    (tmp_path / name).unlink()
    assert migrate() == before


def test_migration_recorded_without_its_folder_does_not_run_twice(migrate, database):
    migrate("1_a/migration.sql", folder="1_a")
    with pytest.raises(ParameterError, match="UPDATE d1_migrations"):
        migrate("2_b/migration.sql")
    database.exec("UPDATE d1_migrations SET name = '1_a/migration.sql' WHERE name = 'migration.sql'")
    assert migrate() == ["1_a/migration.sql", "2_b/migration.sql"]


@pytest.mark.parametrize(
    ("files", "command"),
    [
        (("env.py", "versions/seed.sql"), "raylite migrations alembic"),
        (("__init__.py", "0001_initial.py"), "manage.py migrate_tenants"),
    ],
)
def test_folder_of_a_framework_is_refused_unless_it_has_sql_migrations(tmp_path, files, command):
    (tmp_path / "versions").mkdir()
    for name in files:
        (tmp_path / name).touch()
    with pytest.raises(ParameterError, match=command):
        migrations.list_migration_files(tmp_path)
    (tmp_path / "0001_notes.sql").touch()
    assert migrations.list_migration_files(tmp_path)[0].name == "0001_notes.sql"
