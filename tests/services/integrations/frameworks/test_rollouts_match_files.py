"""A rollout does to each tenant what the framework's own command does: Alembic's on raylite, Django's on a file."""

import json
import sqlite3
from contextlib import closing

import pytest
from tests.services.integrations.frameworks.alembic_styles import (
    FEW,
    MIGRATE,
    OWN_ENGINE,
    PRAGMA_IN_ENV,
    SCHEMA,
    STYLES,
    Style,
    write_config,
    write_project,
)
from tests.services.integrations.frameworks.fork_server import forking

import raylite

ROLLOUT = ("raylite.cli.main", "migrations", "alembic", "tenant-*", "--json")


@pytest.fixture(scope="module")
def run():
    with forking() as run:
        yield run


@pytest.fixture
def variables(gateway):
    return {"RAYLITE_URL": gateway[0], "RAYLITE_TOKEN": gateway[1]}


def contents(query):
    """Return the schema and all rows, without the times at which Django applied its migrations."""
    schema = query("SELECT type, name, sql FROM sqlite_master ORDER BY name")
    columns = {"django_migrations": "id, app, name"}
    tables = [name for kind, name, _ in schema if kind == "table"]
    rows = {name: query(f"SELECT {columns.get(name, '*')} FROM {name} ORDER BY rowid") for name in tables}
    # SQLAlchemy keeps a table's constraints in a set.
    return rows, [(name, sorted((sql or "").replace(", \n", "\n").split("\n"))) for _, name, sql in schema]


def tenant_contents(tenant):
    return contents(lambda sql: tenant.execute(sql).rows)


def file_contents(path, script=""):
    with closing(sqlite3.connect(path)) as file:
        file.executescript(script)
        return contents(lambda sql: file.execute(sql).fetchall())


def create_tenant(name, script):
    tenant = raylite.connect(name, create=True)
    tenant.exec(script)
    return tenant


def report_of(done):
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    assert done.returncode == bool(report["failed"] or any(report.get("pending", {}).values()))
    return report


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("style", STYLES.values(), ids=STYLES)
def test_alembic(style, run, variables, tmp_path):
    plain, project = tmp_path / "plain", tmp_path / "project"
    write_project(plain, style)
    write_project(project, style)
    variables |= write_config(project, style.url.format(variables["RAYLITE_URL"] + "/db/template"))
    template = create_tenant("template", SCHEMA)
    untouched = tenant_contents(template)
    scripts = {name: f"{SCHEMA} INSERT INTO scenario VALUES ('{name}');" for name in style.scenarios}
    tenants = {name: create_tenant(f"tenant-{name}", script) for name, script in scripts.items()}
    assert len(tenants) > style.parallel

    def in_plain_alembic(name, *command):
        url = (style.url if "{}" in style.url else "raylite+{}").format(
            f"{variables['RAYLITE_URL']}/db/plain-{name}"
        )
        done = run(plain, variables | write_config(plain, url), "alembic", *command)
        return done, tenant_contents(raylite.connect(f"plain-{name}"))

    failed = report_of(run(project, variables, *ROLLOUT, f"--parallel={style.parallel}"))["failed"]
    for name, tenant in tenants.items():
        expected = tenant_contents(create_tenant(f"plain-{name}", scripts[name]))
        done, after = in_plain_alembic(name, "upgrade", "head")
        assert bool(done.returncode) == (name == "failure"), done.stderr
        if name == "failure":  # plain Alembic keeps a part of the failed revision, which the tenant must not
            assert "no such table: missing" in failed.pop(tenant.name)["message"]
            if after[0].get("alembic_version"):
                create_tenant("plain-first", scripts[name])
                expected = in_plain_alembic("first", "upgrade", "first")[1]
                # After the failure, env.py does not reach its seeds.
                expected[0]["log"] = [row for row in expected[0]["log"] if row != ("seed",)]
        else:
            expected = after
        assert tenant.name not in failed
        assert tenant_contents(tenant) == expected, name
        if name == "rebuild":
            assert len(expected[0]["child"]) == 3
        if name == "delete" and style.env != PRAGMA_IN_ENV:
            assert tenant.execute("PRAGMA foreign_key_check").rows == []

    if style.downgrades:
        few = [*ROLLOUT[:3], "tenant-[dr]e*", "--json", "--parallel=1"]
        assert not report_of(run(project, variables, *few, "--downgrade", "--revision=base"))["failed"]
        for name in FEW:
            assert tenant_contents(tenants[name]) == in_plain_alembic(name, "downgrade", "base")[1], name
    assert tenant_contents(template) == untouched


def prepare(folder, variables, style, scenarios=FEW):
    """Write an Alembic project, and return a tenant for each scenario."""
    write_project(folder, style)
    variables |= write_config(folder, f"raylite+{variables['RAYLITE_URL']}/db/template")
    create_tenant("template", SCHEMA)
    return [
        create_tenant(f"tenant-{name}", f"{SCHEMA} INSERT INTO scenario VALUES ('{name}');")
        for name in scenarios
    ]


UNSUITABLE = {
    "no commit": (
        'connection = engine.connect(); connection.exec_driver_sql("SELECT 1"); migrate(connection)',
        "did not commit",
    ),
    "creator": (
        'from raylite import dbapi; creator = lambda: dbapi.connect(URL.removeprefix("raylite+"))\n'
        "migrate(sa.create_engine(URL, creator=creator).connect())",
        "cannot lead the connection",
    ),
    "second connection": (
        "begin_explicitly(engine)\n"
        'migrate(engine.connect(), on_version_apply=lambda **_: engine.connect().exec_driver_sql("SELECT 1"))',
        "second connection",
    ),
    "thread whose error is ignored": (
        "from concurrent.futures import ThreadPoolExecutor\n"
        "def write():\n"
        '    with engine.begin() as one: one.exec_driver_sql("DELETE FROM child")\n'
        "def apply(**_):\n"
        "    with ThreadPoolExecutor(1) as pool: pool.submit(write)\n"
        "migrate(engine.connect(), on_version_apply=apply)",
        "another thread",
    ),
    "caught error": (
        "try: migrate(engine.connect(), on_version_apply=lambda **_: 1 / 0)\nexcept Exception: pass",
        "ZeroDivisionError",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(("env", "message"), UNSUITABLE.values(), ids=UNSUITABLE)
def test_unsuitable_env_py_fails_and_changes_nothing(env, message, run, variables, tmp_path):
    databases = [
        *prepare(tmp_path, variables, Style(OWN_ENGINE + env), ["delete"]),
        raylite.connect("template"),
    ]
    before = [*map(tenant_contents, databases)]
    done = run(tmp_path, variables, *ROLLOUT, "--parallel=1")
    assert done.returncode
    assert message in done.stdout + done.stderr
    assert [*map(tenant_contents, databases)] == before


OVERTAKEN = """
from raylite import dbapi
from raylite.integrations.migrations.shared_transaction import SharedTransaction
release = SharedTransaction.release

def release_to_another_run(self):
    release(self)
    with dbapi.connect(os.environ["RAYLITE_URL"] + "/db/tenant-delete") as other:
        other.execute("UPDATE alembic_version SET version_num = 'second'")

SharedTransaction.release = release_to_another_run
"""


@pytest.mark.slow
def test_alembic_skips_a_revision_that_another_run_has_applied_meanwhile(run, variables, tmp_path):
    [tenant] = prepare(tmp_path, variables, Style(OWN_ENGINE + MIGRATE, OVERTAKEN), ["delete"])
    report = report_of(run(tmp_path, variables, *ROLLOUT, "--parallel=1"))
    assert (report["applied"], report["failed"]) == ({tenant.name: ["first"]}, {})
    assert tenant.execute("SELECT * FROM log").rows == [("child 1",), ("child 2",), ("first: call 0",)]


@pytest.mark.slow
def test_alembic_check_lists_the_tenants_that_are_behind(run, variables, tmp_path):
    write = """with engine.begin() as one: one.exec_driver_sql("INSERT INTO log VALUES ('env.py')")\n"""
    tenants = prepare(tmp_path, variables, Style(OWN_ENGINE + write + MIGRATE))
    report_of(run(tmp_path, variables, *ROLLOUT[:3], "tenant-delete", "--json", "--parallel=1"))
    before = [*map(tenant_contents, tenants)]
    report = report_of(run(tmp_path, variables, *ROLLOUT, "--check", "--parallel=1"))
    assert report["pending"] == {"tenant-delete": [], "tenant-rebuild": ["first", "second"]}
    assert [*map(tenant_contents, tenants)] == before
    assert raylite.connect("template").execute("SELECT * FROM log").rows == []
    done = run(tmp_path, variables, *ROLLOUT[:3], "tenant-delete", "--check", "--parallel=1")
    assert (done.returncode, done.stdout) == (
        0,
        "1 database: 0 with pending migrations, 1 up to date, 0 failed\n",
    )


IN_PROCESS = f"""
import raylite, app
from alembic.config import Config
from raylite import migrations

# Neither an imported module's listeners nor those of a run's own tables call for a new process.
def config():
    import models
    app.sa.event.listen(app.sa.Table("own", app.sa.MetaData()), "after_create", print)
    return Config("alembic.ini", attributes={{"connection": engine.connect()}})

with raylite.local():
    names = ["template", "tenant-a", "tenant-b"]
    for name in names:
        raylite.connect(name, create=True).exec({SCHEMA!r} "INSERT INTO scenario VALUES ('pragma');")
    engine = app.sa.create_engine("raylite:///template", pool_size=1, max_overflow=0)
    engine.connect().close()
    both = dict.fromkeys(names[1:], ["first", "second"])
    assert migrations.apply_alembic("tenant-*", config, check=True).pending == both
    assert migrations.apply_alembic("tenant-*", config).applied == both
    assert migrations.apply_alembic("tenant-*", config, check=True).pending == {{}}
    assert [raylite.connect(name).execute("SELECT count(*) FROM parent").rows[0][0] for name in names] == [2, 1, 1]
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT count(*) FROM parent").scalar() == 2
"""


@pytest.mark.slow
def test_connection_in_the_config_reaches_each_tenant_and_then_the_template_again(run, tmp_path):
    write_project(tmp_path, Style('migrate(context.config.attributes["connection"])'))
    (tmp_path / "deploy.py").write_text(IN_PROCESS)
    (tmp_path / "models.py").write_text(
        'import sqlalchemy as sa\nsa.event.listen(sa.Table, "after_drop", lambda *_, **__: 0)'
    )
    done = run(tmp_path, write_config(tmp_path, ""), "deploy")
    assert (done.returncode, done.stderr) == (0, "")


SETTINGS = """
import json, os
DATABASES = {{"default": {{**json.loads(os.environ["DATABASE"]), "OPTIONS": {options!r}}}}}
INSTALLED_APPS = ["django.contrib.contenttypes", "shop"]
if "raylite" in DATABASES["default"]["ENGINE"]:
    INSTALLED_APPS.append("raylite.django.tenants")
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
"""
MODELS = """
from django.db import connection, models
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate

class Parent(models.Model):
    pass

def on_connect(connection, **_):
    connection.connection.execute("PRAGMA recursive_triggers = ON")

def after_migrate(sender, **_):
    if sender.label == "shop":
        connection.cursor().execute("DELETE FROM shop_parent WHERE id = 3")

connection_created.connect(on_connect)
post_migrate.connect(after_migrate)
"""
INITIAL = '''
migrations.CreateModel("Parent", [("id", models.AutoField(primary_key=True)), ("name", models.TextField(null=True))]),
migrations.CreateModel("Line", [
    ("id", models.AutoField(primary_key=True)), ("parent", models.ForeignKey("Parent", models.CASCADE)),
]),
migrations.RunSQL("""{}
INSERT INTO shop_parent VALUES (1, 'a'), (2, 'b'), (3, 'c'), (4, 'd'), (5, NULL);
INSERT INTO shop_line VALUES (1, 1), (2, 5);
INSERT INTO child VALUES (1, 1), (2, 2), (3, 3), (4, 4), (5, 1);
INSERT INTO orphan SELECT * FROM child;
""")
'''.format(
    "\n".join(
        line.replace("REFERENCES parent", "REFERENCES shop_parent")
        for line in SCHEMA.splitlines()
        if line.startswith("CREATE") and "TABLE parent" not in line
    )
)
DJANGO_MIGRATIONS = {
    "0001_initial": (True, INITIAL),
    "0002_rebuild": (True, 'migrations.AlterField("parent", "name", models.TextField(default="none"))'),
    "0003_orm": (True, 'python(lambda apps, _: apps.get_model("shop.Line").objects.filter(parent=5).delete())'),
    "0004_trigger": (True, 'sql("REPLACE INTO child VALUES (5, 2)")'),
    "0005_ignored_pragma": (True, 'sql("PRAGMA foreign_keys = ON; REPLACE INTO shop_parent VALUES (1, 0)")'),
    "0006_cascade": (False, 'sql("PRAGMA foreign_keys = ON; DELETE FROM shop_parent WHERE id = 4")'),
    "0007_rebuild": (False, 'migrations.AddField("parent", "rank", models.IntegerField(default=0, db_index=True))'),
    "0008_variable": (True, "python(use_variable_and_signal)"),
    "0009_dangling": (True, 'sql("DELETE FROM shop_parent WHERE id = 2")'),
}  # fmt: skip
DJANGO_MIGRATION = """
import functools, itertools
from django.db import connection, migrations, models
sql = functools.partial(migrations.RunSQL, reverse_sql="")
python = functools.partial(migrations.RunPython, reverse_code=migrations.RunPython.noop)
calls = itertools.count(1)

def seed(**_):
    connection.cursor().execute("INSERT INTO log VALUES ('seed')")

def use_variable_and_signal(apps, _):
    apps.get_model("shop.Parent").objects.update(rank=next(calls))
    models.signals.post_migrate.connect(seed, weak=False)

class Migration(migrations.Migration):
    atomic, dependencies = {atomic}, {dependencies}
    operations = [{operations}]
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "parallel"),
    [
        ({}, 2),
        pytest.param(
            {"init_command": "PRAGMA foreign_keys = OFF", "transaction_mode": "IMMEDIATE"},
            1,
            marks=pytest.mark.release,
        ),
    ],
    ids=["default", "options"],
)
def test_django(options, parallel, run, variables, tmp_path):
    (tmp_path / "shop/migrations").mkdir(parents=True)
    (tmp_path / "shop/migrations/__init__.py").touch()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/models.py").write_text(MODELS)
    (tmp_path / "settings.py").write_text(SETTINGS.format(options=options))
    dependencies = []
    for name, (atomic, operations) in DJANGO_MIGRATIONS.items():
        text = DJANGO_MIGRATION.format(atomic=atomic, dependencies=dependencies, operations=operations)
        (tmp_path / f"shop/migrations/{name}.py").write_text(text)
        dependencies = [("shop", name)]
    tenants = [raylite.connect(f"tenant-{number}", create=True) for number in range(parallel + 1)]

    def manage(engine, name, *command):
        database = json.dumps({"ENGINE": engine, "NAME": name})
        settings = {"DJANGO_SETTINGS_MODULE": "settings", "DATABASE": database}
        return run(tmp_path, variables | settings, "django", *command, "--skip-checks")

    pattern = variables["RAYLITE_URL"] + "/db/tenant-*"
    for labels, processes, fails in (
        (("shop", "0008"), parallel, False),
        ((), 1, True),
        (("shop", "0001"), 1, False),
    ):
        done = manage("django.db.backends.sqlite3", "file.db", "migrate", *labels)
        assert ("invalid foreign key" in done.stderr, done.returncode) == (fails, fails), done.stderr
        command = ("migrate_tenants", *labels, "--tenants=*", "--json", f"--parallel={processes}")
        failed = report_of(manage("raylite.django.tenants", pattern, *command))["failed"]
        assert [one["migration"] for one in failed.values()] == ["shop.0009_dangling"] * len(tenants) * fails
        assert [*map(tenant_contents, tenants)] == [file_contents(tmp_path / "file.db")] * len(tenants)


@pytest.mark.slow
def test_django_checks_and_migrates_a_template_without_tenants(django_project, run, variables):
    def manage(*command):
        return run(django_project.folder, variables, "manage", *command)

    assert "no database matches" in manage("migrate_tenants", "--check").stderr
    assert raylite.list_databases() == []
    template = raylite.connect("template-tenant", create=True)
    check = ("migrate_tenants", "--check", "--json", "--parallel=1")
    assert report_of(manage(*check))["pending"] == {template.name: ["notes.0001_initial"]}
    assert tenant_contents(template) == ({}, [])
    assert report_of(manage("migrate_tenants", "--json"))["applied"] == {}
    assert "no database matches" in manage("migrate_tenants", "--tenants=*").stderr

    template.fork("tenant-new")
    raylite.connect("tenant-old", create=True)
    (django_project.folder / "behind.py").write_text(
        "import django, os; os.environ['DJANGO_SETTINGS_MODULE'] = 'notes.settings'; django.setup()\n"
        "from raylite.integrations.django_tenants.migrating import check_migrations\n"
        "for labels in ((), ('notes', '0001'), ('notes', 'zero')):\n"
        "    print(*check_migrations(*labels, parallel=1).pending)"
    )
    done = run(django_project.folder, variables, "behind")
    assert done.stdout.splitlines() == ["tenant-old", "tenant-old", "template-tenant tenant-new"], done.stderr
    assert report_of(manage(*check, "--tenants=new"))["pending"] == {"tenant-new": []}
