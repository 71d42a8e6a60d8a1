"""`raylite.migrations.apply_all`, and migrations of tenants that are at their size limit."""

import asyncio

import pytest
from tests.services.gateway.by_url.size_limit import LARGE, LIMIT, fill, size
from tests.support.http_server import new_token

import raylite
from raylite import migrations
from raylite.integrations.migrations import migrations as files

GROWING = {
    "1_schema.sql": "CREATE TABLE tags (name); ALTER TABLE t ADD COLUMN w; CREATE INDEX by_v ON t (v);",
    "2_backfill.sql": "UPDATE t SET w = zeroblob(10000);",
}


@pytest.fixture
def folder(tmp_path):
    for name, sql in GROWING.items():
        (tmp_path / name).write_text(sql)
    return tmp_path


@pytest.fixture(params=["by name", "by URL"])
def apply_all(request, gateway, tokens, folder):
    prefix, token = (f"{gateway[0]}/db/", tokens["admin"]) if request.param == "by URL" else ("", None)
    return lambda pattern, **options: migrations.apply_all(prefix + pattern, folder, token=token, **options)


@pytest.mark.slow
def test_report_has_each_database_and_a_second_call_resumes(direct, apply_all, folder):
    good, bad = (direct.fork(f"{direct.name}-{one}") for one in ("good", "bad"))
    bad.execute("CREATE TABLE tags (name)")
    report = apply_all(f"{direct.name}-*")
    assert (report.applied, [*report.failed]) == ({good.name: [*GROWING]}, [bad.name])
    failure = report.failed[bad.name]
    assert (failure.migration, failure.error) == ("1_schema.sql", "StatementError")
    assert "already exists" in failure.message
    bad.execute("DROP TABLE tags")
    (folder / "2_backfill.sql").write_text("SELECT 1;")
    with pytest.warns(RuntimeWarning, match=f"has changed since it was applied to {good.name}"):
        report = apply_all(f"{direct.name}-*")
    assert report == migrations.MigrationReport({bad.name: [*GROWING], good.name: []}, {}, [])
    assert migrations.pending(direct, folder) == [*GROWING]


@pytest.mark.slow
def test_databases_are_migrated_in_parallel(direct, apply_all, monkeypatch):
    barrier = asyncio.Barrier(3)

    async def meet(*_):
        await asyncio.wait_for(barrier.wait(), 30)
        return True

    monkeypatch.setattr(files, "apply_staged_migration", meet)
    names = [raylite.create_database(f"{direct.name}-{one}").name for one in "abc"]
    assert apply_all(f"{direct.name}-*", parallel=3).applied == {one: [*GROWING] for one in names}


@pytest.mark.slow
def test_bad_arguments_change_nothing(gateway, direct, apply_all, folder, tokens):
    assert apply_all("nobody-*") == migrations.MigrationReport({}, {}, [])
    for bad in (
        lambda: apply_all(""),
        lambda: apply_all(direct.name, parallel=0),
        lambda: migrations.apply_all(gateway[0], folder, token=tokens["admin"]),
        lambda: migrations.apply_all(direct.name, folder / "missing"),
        lambda: migrations.apply_all(direct, folder),
    ):
        with pytest.raises(raylite.ParameterError):
            bad()
    assert migrations.pending(direct, folder) == [*GROWING]


@pytest.mark.slow
def test_full_tenant_gets_its_migrations_and_stays_limited(direct, apply_all):
    direct.set_limits(max_bytes=LIMIT)
    fill(direct)
    report = apply_all(direct.name)
    assert (report.applied, report.over_limit) == ({direct.name: [*GROWING]}, [direct.name])
    assert size(direct) > 2 * LIMIT
    with pytest.raises(raylite.StatementError, match="size limit"):
        direct.execute(LARGE)
    direct.exec("DELETE FROM t; VACUUM")
    assert size(direct) < LIMIT


def test_failed_migration_leaves_the_limit_in_force(direct, apply_all, folder):
    direct.set_limits(max_bytes=LIMIT)
    (folder / "2_backfill.sql").write_text(f"{LARGE}; SELECT nothing;")
    assert apply_all(direct.name).failed
    with pytest.raises(raylite.StatementError, match="size limit"):
        direct.execute(LARGE)


@pytest.mark.slow
def test_tenants_own_migration_does_not_lift_its_limit(direct, url, folder):
    direct.set_limits(max_bytes=LIMIT)
    fill(direct)
    own = raylite.connect(url, token=new_token(direct.name, "admin", direct.name))
    with pytest.raises(raylite.StatementError, match="size limit"):
        migrations.apply(own, folder)
    assert size(direct) <= LIMIT


def test_tenants_trigger_cannot_use_a_migration_to_lift_its_limit(direct, apply_all):
    direct.set_limits(max_bytes=LIMIT)
    direct.exec("""INSERT INTO t (v) VALUES (1);
        CREATE TRIGGER more AFTER UPDATE ON t BEGIN INSERT INTO t (v) VALUES (zeroblob(2e6)); END""")
    assert "size limit" in apply_all(direct.name).failed[direct.name].message
    assert size(direct) <= LIMIT


def test_headroom_fits_the_rows_of_the_operators_file(direct, tmp_path):
    direct.set_limits(max_bytes=LIMIT)
    (tmp_path / "rows.sql").write_text(f"INSERT INTO t (v) VALUES ('{'x' * 500_000}');" * 4)
    assert direct.import_file(tmp_path / "rows.sql", ignore_size_limit=True).over_size_limit
