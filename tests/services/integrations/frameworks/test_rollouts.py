"""`manage.py migrate_tenants` and `raylite migrations alembic`, as commands."""

import json
import sys
import time

import pytest
from tests.services.integrations.frameworks.projects import RAYLITE

import raylite
from raylite.protocol import limits

LOSE_THE_FIRST_ATTEMPT = """
if body == "flaky!" and not os.path.exists("failed"):
    open("failed", "w").close()
    raise RuntimeError("lost") from __import__("raylite").TransactionLost("x", "a failover")
"""


def has_rank(project, tenants):
    return ["rank" in one.execute(f"SELECT * FROM {project.table}").columns for one in tenants]


@pytest.mark.slow
def test_failures_are_rolled_back_and_reported_and_a_second_run_resumes(project):
    tenants = good, unrecorded, crashing, flaky = project.create_tenants(4)
    good.exec(
        f"CREATE TABLE child (n REFERENCES {project.table} ON DELETE CASCADE); INSERT INTO child VALUES (1)"
    )
    unrecorded.execute(project.refuse_record)  # like a crash between the migration and its record
    crashing.execute(f"UPDATE {project.table} SET body = 'crash'")
    flaky.execute(f"UPDATE {project.table} SET body = 'flaky'")
    project.add_migration("print('noise')\nif body == 'crash!': os._exit(7)" + LOSE_THE_FIRST_ATTEMPT)

    report = project.migrate("--parallel=2", status=1)
    assert report["applied"] == {one.name: [project.second_name] for one in (good, flaky)}
    assert {name: (one["migration"], one["error"]) for name, one in report["failed"].items()} == {
        unrecorded.name: (project.second_name, "IntegrityError"),
        crashing.name: (None, "ChildProcessError"),
    }
    assert has_rank(project, tenants) == [True, False, False, True]

    unrecorded.execute("DROP TRIGGER refuse")
    project.add_migration("print('noise')")
    assert [*map(len, project.migrate("--parallel=1")["applied"].values())] == [0, 1, 1, 0]
    assert project.bodies(tenants) == ["a!", "a!", "crash!", "flaky!"]
    assert good.execute("SELECT * FROM child").rows == [(1,)]


RENAME = """
if body == "renames!" and not os.path.exists("renamed"):
    open("renamed", "w").close()
    raylite = __import__("raylite")
    url = os.environ["RAYLITE_URL"] + "/db/"
    raylite.rename_database(url + "tenant-001", "tenant-000-b")
    raylite.rename_database(url + "spare", "tenant-001")
    raylite.rename_database(url + "tenant-002", "former")
    raylite.delete_database(url + "tenant-003")
"""


@pytest.mark.slow
def test_renamed_tenant_is_followed_and_its_namesake_is_spared(project):
    first, *_ = project.create_tenants(4)
    first.fork("spare")
    first.execute(f"UPDATE {project.table} SET body = 'renames'")
    project.add_migration(RENAME)
    is_django = project.template != "template"  # it can migrate only a database with a tenant's name
    report = project.migrate("--parallel=1", status=int(is_django))
    assert report["applied"]["tenant-001"] == [project.second_name]
    assert (report["deleted"], [*report["failed"]]) == (["tenant-003"], ["tenant-002"] * is_django)
    bodies = project.bodies(map(raylite.connect, ["tenant-000-b", "tenant-001", "former"]))
    assert bodies == ["a!", "a", "a" if is_django else "a!"]


@pytest.mark.slow
@pytest.mark.parametrize("atomic", [True, False])
def test_rename_during_a_migration_repeats_it_only_if_it_was_rolled_back(project, monkeypatch, atomic):
    monkeypatch.setattr(limits, "DRAIN_TRANSACTION_SECONDS", 0.05)
    [tenant] = project.create_tenants(1)
    tenant.fork("spare")
    tenant.execute(f"UPDATE {project.table} SET body = 'renames'")
    project.add_migration(
        """
if body == "renames!" and not os.path.exists("renamed"):
    open("renamed", "w").close()
    raylite, url = __import__("raylite"), os.environ["RAYLITE_URL"] + "/db/"
    raylite.rename_database(url + "tenant-000", "tenant-new")
    raylite.rename_database(url + "spare", "tenant-000")
    sql("SELECT 1")
""",
        atomic=atomic,
    )
    report = project.migrate("--parallel=2", status=int(not atomic))
    assert (report["deleted"], [*report["failed"]]) == ([], [] if atomic else ["tenant-000"])
    tenants = [*map(raylite.connect, ["tenant-new", "tenant-000"])]
    assert (project.bodies(tenants), has_rank(project, tenants)) == (["renames!", "a"], [True, False])


@pytest.mark.release
def test_migration_outside_a_transaction_is_not_retried_and_one_can_go_back(project):
    good, flaky = project.create_tenants(2)
    flaky.execute(f"UPDATE {project.table} SET body = 'flaky'")
    project.add_migration(LOSE_THE_FIRST_ATTEMPT, atomic=False)
    assert project.migrate("--parallel=1", status=1)["failed"][flaky.name]["message"] == "lost"
    assert project.bodies([good, flaky]) == ["a!", "flaky!"]
    assert project.migrate("--parallel=1", *project.backwards)["applied"][good.name] == [project.second_name]
    assert has_rank(project, [good]) == [False]


@pytest.mark.release
@pytest.mark.timeout(600)
def test_200_tenants_resume_after_a_kill(project):
    tenants = project.create_tenants(200)
    project.add_migration()
    with project.migrating() as process:
        assert any(line.startswith("[100/200]") for line in process.stderr)
        process.kill()
        process.communicate(timeout=30)  # the workers hold the pipes until they have ended too
    done = sum(has_rank(project, tenants))
    assert 100 <= done < 120
    began = time.monotonic()
    assert sum(map(len, project.migrate()["applied"].values())) <= 200 - done
    print(f"Killed after {done}. The second run took {time.monotonic() - began:.1f} s.")
    assert project.bodies(tenants) == ["a!"] * 200


@pytest.mark.release
def test_two_runs_at_once_apply_each_migration_once(project):
    tenants = project.create_tenants(3)
    project.add_migration("time.sleep(1)")
    with project.migrating("--parallel=1") as first, project.migrating("--parallel=1") as second:
        reports = [json.loads(one.communicate(timeout=100)[0]) for one in (first, second)]
    assert [one["failed"] for one in reports] == [{}, {}]
    assert project.bodies(tenants) == ["a!"] * 3


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("system_settings", [{"transaction_seconds": 10}])
def test_data_migration_saves_50_000_rows_one_by_one(project):
    [tenant] = project.create_tenants(1)
    tenant.executemany(f"INSERT INTO {project.table} VALUES (?, 'a')", [(n,) for n in range(2, 50_001)])
    project.add_migration(project.rank_each_row)
    project.migrate()
    assert tenant.execute(f"SELECT sum(rank = id) FROM {project.table}").rows == [(50_000,)]


@pytest.mark.slow
@pytest.mark.parametrize("system_settings", [{"transaction_seconds": 3, "transaction_idle_seconds": 3}])
def test_migration_may_exceed_both_limits(project):
    [tenant] = project.create_tenants(1)
    tenant.execute(f"UPDATE {project.table} SET body = 'slow'")
    project.add_migration("time.sleep(3.5 * (body == 'slow!'))")
    assert project.migrate("--parallel=1")["applied"] == {tenant.name: [project.second_name]}


@pytest.mark.slow
def test_pattern_without_a_match_is_an_error(project):
    with project.migrating() as process:
        assert "no database matches" in process.communicate(timeout=100)[1]
        assert process.returncode
    assert raylite.list_databases() == []


@pytest.mark.release
def test_alembic_refuses_a_revision_that_is_relative_or_unknown(alembic_project):
    alembic_project.create_tenants(1)
    for revision, message in (("+1", "is relative"), ("nope", "nope")):
        assert (
            message
            in alembic_project.run(
                *alembic_project.migrate_tenants, f"--revision={revision}", status=3
            ).stderr
        )


@pytest.mark.release
@pytest.mark.parametrize(("kind", "driver"), [("generic", "raylite+"), ("async", "raylite+aio")])
def test_alembics_own_env_py_works_unchanged(alembic_project, kind, driver):
    project = alembic_project
    tenants = project.create_tenants(2)
    project.add_migration()
    project.run(sys.executable, "-m", "alembic", "-c", "own.ini", "init", "-t", kind, "own")
    (project.folder / "migrations/versions").replace(project.folder / "own/versions")
    ini = project.folder / "own.ini"
    ini.write_text(
        ini.read_text().replace("driver://user:pass@localhost/dbname", f"{driver}{project.url}/db/template")
    )
    project.run(RAYLITE, "migrations", "alembic", "tenant-*", "--config", ini)
    assert project.bodies([*tenants, raylite.connect("template")]) == ["a!", "a!", "a"]
