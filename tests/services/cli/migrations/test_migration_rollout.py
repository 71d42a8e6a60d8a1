"""`raylite migrations apply` and `list` with a pattern, against `raylite.local()`."""

import asyncio
import json
from itertools import count

import pytest
from tests.support.local_cli import cli, refusal

import raylite
from raylite.cli.migrations import report
from raylite.client import catalogue, matching
from raylite.client.database import AsyncDatabase
from raylite.integrations.migrations import migrations
from raylite.integrations.migrations.rollout import roll_out_migrations
from raylite.policies.backoff import Backoff
from raylite.protocol.errors import OutcomeUnknown, Overloaded
from raylite.protocol.patterns import is_glob_pattern
from raylite.router.background import background
from raylite.runtime.ports import listing

TENANTS = ["tenant-a", "tenant-b", "tenant-c"]


@pytest.fixture(scope="module")
def system():
    with raylite.local():
        for name in [*TENANTS, "other"]:
            raylite.connect(name, create=True)
        yield


@pytest.fixture(autouse=True)
def folder(system, tmp_path, monkeypatch):
    """Two migrations that log each time they run, in databases without tables."""
    for name in TENANTS:
        raylite.connect(name).exec("DROP TABLE IF EXISTS log; DROP TABLE IF EXISTS d1_migrations")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(listing, "DATABASES_PER_LISTING_PAGE", 2)
    monkeypatch.setattr(matching, "RETRY_BACKOFF", Backoff(0.001, 0.01))
    made = tmp_path / "migrations"
    made.mkdir()
    (made / "1_a.sql").write_text("CREATE TABLE IF NOT EXISTS log (n); INSERT INTO log VALUES (1)")
    (made / "2_b.sql").write_text("INSERT INTO log VALUES (2)")
    return made


def logs():
    return [[n for (n,) in raylite.connect(name).prepare("SELECT n FROM log").raw()] for name in TENANTS]


def apply(*options, status=0):
    return json.loads(
        cli("migrations", "apply", "--pattern", "tenant-*", "--json", *options, status=status).stdout
    )


def before_import(monkeypatch, hook):
    """Call `hook(database, run)` in place of each import. `run` performs the import."""
    original = AsyncDatabase.import_file
    monkeypatch.setattr(
        AsyncDatabase,
        "import_file",
        lambda self, path, **options: hook(self, lambda: original(self, path, **options)),
    )


@pytest.mark.slow
def test_pattern_migrates_only_the_matches():
    listed = cli("migrations", "list", "--pattern", "tenant-[ab]")
    assert listed.stdout.splitlines() == [
        "tenant-a: pending 1_a.sql, 2_b.sql",
        "tenant-b: pending 1_a.sql, 2_b.sql",
        "2 databases: 2 with pending migrations, 0 up to date, 0 failed",
    ]
    assert json.loads(cli("migrations", "apply", "tenant-a", "--json").stdout) == {
        "applied": ["1_a.sql", "2_b.sql"]
    }
    result = cli("migrations", "apply", "--pattern", "tenant-*", "--parallel", 1)
    assert result.stdout == "3 databases: 2 migrated, 1 up to date, 0 failed\n"
    assert "[3/3] tenant-c: applied 1_a.sql, 2_b.sql\n" in result.stderr
    assert logs() == [[1, 2]] * 3
    pending = json.loads(cli("migrations", "list", "--pattern", "*", "--json").stdout)["pending"]
    assert pending == {"other": ["1_a.sql", "2_b.sql"], **{name: [] for name in TENANTS}}


@pytest.mark.slow
def test_failure_is_named_and_other_databases_continue():
    raylite.connect("tenant-a").exec("CREATE TABLE log (n CHECK (n < 2))")
    found = apply("--parallel", 1, status=1)
    failure = found["failed"].pop("tenant-a")
    assert (failure["migration"], failure["error"], found["failed"]) == ("2_b.sql", "ConstraintError", {})
    assert found["applied"]["tenant-a"] == ["1_a.sql"]
    assert logs() == [[1], [1, 2], [1, 2]]
    printed = cli("migrations", "apply", "--pattern", "tenant-*", status=1).stdout
    assert printed.startswith("tenant-a: 2_b.sql failed: ConstraintError: ")


def test_invalid_request_applies_nothing(folder):
    assert "no database matches the pattern 'Tenant-*'" in refusal(
        "migrations", "apply", "--pattern", "Tenant-*"
    )
    (folder / "3_c.sql").write_bytes(b"SELECT '\xff'")
    assert "3_c.sql is invalid" in refusal("migrations", "apply", "--pattern", "tenant-*")
    assert (
        raylite.connect("tenant-a").prepare("SELECT name FROM sqlite_schema WHERE name = 'log'").raw() == []
    )


def test_interrupted_rollout_resumes(monkeypatch):
    def interrupt(outcome):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(report, "_describe_outcome", interrupt)
        assert (
            "Run the command again"
            in cli("migrations", "apply", "--pattern", "tenant-*", "--parallel", 2, status=1).stderr
        )
    assert apply()["applied"]["tenant-c"] == ["1_a.sql", "2_b.sql"]
    assert logs() == [[1, 2]] * 3


def test_concurrent_rollouts_apply_nothing_twice(folder, tmp_path):
    staged = migrations.stage_migration_files(migrations.list_migration_files(folder), tmp_path)

    async def rollout():
        return [one async for one in roll_out_migrations("tenant-*", staged, 3, apply=True)]

    async def both():
        return await asyncio.gather(rollout(), rollout())

    first, second = background.run(both())
    assert [one.error for one in first + second] == [None] * 6
    assert sum(len(one.applied_migrations) for one in first + second) == 6
    assert logs() == [[1, 2]] * 3


def test_transient_errors_and_unknown_outcomes_are_resolved(monkeypatch):
    attempts = {name: count() for name in TENANTS}

    async def unreliable(database, run):
        step = next(attempts[database.name]) % 3
        if step == 0:
            raise Overloaded("the host is full", 1)
        if step == 2:
            await run()
        raise OutcomeUnknown(database.name, "the connection broke")

    before_import(monkeypatch, unreliable)
    assert apply()["applied"] == {name: ["1_a.sql", "2_b.sql"] for name in TENANTS}
    assert logs() == [[1, 2]] * 3


def test_schema_change_needs_no_import(folder, monkeypatch):
    imported = []

    async def record(database, run):
        imported.append(database.name)
        return await run()

    before_import(monkeypatch, record)
    (folder / "1_a.sql").write_text(
        "CREATE TABLE log (n); -- a; b\nCREATE TRIGGER t AFTER INSERT ON log BEGIN SELECT 1; END; /* open"
    )
    (folder / "2_b.sql").write_text("alter table log add m")
    assert apply()["applied"] == {name: ["1_a.sql", "2_b.sql"] for name in TENANTS}
    assert apply()["applied"] == {name: [] for name in TENANTS}
    assert imported == []

    (folder / "3_c.sql").write_text("ALTER TABLE log ADD k;\nALTER TABLE log ADD m;")
    assert "line 2 of 3_c.sql: duplicate column" in apply(status=1)["failed"]["tenant-a"]["message"]
    assert raylite.connect("tenant-a").prepare("SELECT * FROM log").raw(column_names=True) == [["n", "m"]]


@pytest.mark.slow
@pytest.mark.parametrize("commits", [True, False])
def test_batch_with_unknown_outcome_is_applied_once(folder, monkeypatch, commits):
    batch = AsyncDatabase.batch

    async def lost(database, statements, **options):
        if commits:
            await batch(database, statements, **options)
        raise OutcomeUnknown(database.name, "the connection broke")

    monkeypatch.setattr(AsyncDatabase, "batch", lost)
    (folder / "1_a.sql").write_text("CREATE TABLE log (n)")
    assert apply()["applied"] == {name: ["1_a.sql", "2_b.sql"] for name in TENANTS}
    assert logs() == [[2]] * 3


def test_retries_have_a_deadline(monkeypatch):
    async def overloaded(database, run):
        raise Overloaded("the host is full", 1)

    before_import(monkeypatch, overloaded)
    monkeypatch.setattr(matching, "RETRY_DEADLINE_SECONDS", 0.02)
    assert [one["error"] for one in apply(status=1)["failed"].values()] == ["Overloaded"] * 3


def test_files_are_read_once(folder, monkeypatch):
    async def edit(database, run):
        (folder / "2_b.sql").write_text("INSERT INTO log VALUES (9)")
        return await run()

    before_import(monkeypatch, edit)
    apply()
    assert logs() == [[1, 2]] * 3


@pytest.mark.slow
def test_deleted_database_is_not_a_failure(monkeypatch):
    raylite.connect("tenant-gone", create=True)

    async def delete(database, run):
        if database.name == "tenant-gone":
            await asyncio.to_thread(catalogue.delete_database, database.name)
        return await run()

    before_import(monkeypatch, delete)
    found = apply()
    assert (list(found["applied"]), found["deleted"]) == (TENANTS, ["tenant-gone"])


def test_down_migration_is_skipped_with_one_warning(folder):
    (folder / "2_b.down.sql").write_text("DELETE FROM log")
    (folder / "3_c.down.sql").write_text("DELETE FROM log")
    (folder / "3_c.up.sql").write_text("INSERT INTO log VALUES (3)")
    (folder / "4_scale.down.sql").write_text("INSERT INTO log VALUES (4)")
    assert cli("migrations", "apply", "--pattern", "tenant-*").stderr.count("skipped '2_b.down.sql'") == 1
    assert logs() == [[1, 2, 3, 4]] * 3


def test_concurrency_is_bounded():
    started = []

    async def work(number):
        started.append(number)
        return number

    results = matching.iterate_async_generator_blocking(
        matching.map_databases_concurrently(range(10), work, 3)
    )
    for consumed, _ in enumerate(results):
        assert len(started) == min(10, consumed + 3)


@pytest.mark.slow
@pytest.mark.parametrize("text", ["", "-- Migration number: 3\n", "\ufeff/* soon */ ;\r\n"])
def test_file_without_statements_is_not_recorded(folder, text):
    (folder / "3_c.sql").write_text(text)
    assert "'3_c.sql' has no SQL statements" in refusal("migrations", "apply", "tenant-a")
    failed = apply(status=1)["failed"]
    assert [one["migration"] for one in failed.values()] == ["3_c.sql"] * 3
    (folder / "3_c.sql").write_text("INSERT INTO log VALUES (3)")
    (folder / "4_nothing.sql").write_text("SELECT 1;")
    assert apply()["applied"] == {name: ["3_c.sql", "4_nothing.sql"] for name in TENANTS}
    assert logs() == [[1, 2, 3]] * 3


def warnings_of(command, target):
    done = cli("migrations", command, target, *["--pattern"] * is_glob_pattern(target))
    return [line for line in done.stderr.splitlines() if "has changed" in line]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["list", "apply"])
@pytest.mark.parametrize("first", ["tenant-a", "tenant-[a]"])
def test_changed_file_gets_a_warning(folder, command, first):
    (folder / "3_batch.sql").write_text("ALTER TABLE log\nADD a;\n")
    assert warnings_of("apply", first) == []
    (folder / "3_batch.sql").write_bytes(b"\xef\xbb\xbfALTER TABLE log\r\nADD a;")
    assert warnings_of(command, "tenant-a") == []
    (folder / "2_b.sql").write_text("INSERT INTO log VALUES (22)")
    (folder / "3_batch.sql").write_text("ALTER TABLE log ADD b")
    apply()
    for target, named in (("tenant-a", "this database"), ("tenant-*", "tenant-a")):
        assert [one.split(", and")[0] for one in warnings_of(command, target)] == [
            f"Warning: '{name}' has changed since it was applied to {named}"
            for name in ("2_b.sql", "3_batch.sql")
        ]
    assert logs() == [[1, 2], [1, 22], [1, 22]]


@pytest.mark.slow
def test_migrations_that_wrangler_recorded_have_no_checksum_and_may_be_blank(folder):
    cli("migrations", "apply", "tenant-a")
    database = raylite.connect("tenant-a")
    assert database.execute("SELECT * FROM d1_migrations").columns == ("id", "name", "applied_at")
    (folder / "2_b.sql").write_text("-- nothing")
    database.exec(
        "DELETE FROM d1_migrations WHERE id = 2; INSERT INTO d1_migrations (name) VALUES ('2_b.sql')"
    )
    for number, setup in enumerate(("SELECT 1", "DROP TABLE d1_migrations_checksums"), 3):
        database.exec(setup)
        (folder / f"{number}_c.sql").write_text(f"INSERT INTO log VALUES ({number})")
        assert warnings_of("apply", "tenant-[a]") == warnings_of("list", "tenant-a") == []
    assert database.execute("SELECT n FROM log").rows == [(1,), (2,), (3,), (4,)]


@pytest.mark.slow
def test_forks_exports_and_restores_carry_the_checksums(folder, tmp_path):
    source = raylite.connect("tenant-a")
    session = source.with_session("first-primary")
    session.execute("SELECT 1")
    before = session.bookmark
    cli("migrations", "apply", "tenant-a")
    source.fork("copy-fork")
    for suffix in ("sql", "sqlite"):
        source.export(tmp_path / f"a.{suffix}")
        raylite.connect(f"copy-{suffix}", create=True).import_file(tmp_path / f"a.{suffix}")
    assert warnings_of("list", "copy-*") == []
    (folder / "2_b.sql").write_text("INSERT INTO log VALUES (22)")
    (warning,) = warnings_of("list", "copy-*")
    assert "to copy-fork, copy-sql, copy-sqlite," in warning
    source.restore(before)
    assert warnings_of("apply", "tenant-a") == warnings_of("list", "tenant-a") == []
