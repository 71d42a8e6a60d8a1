"""Copies of the two example projects, with the same interface."""

import json
import os
import shutil
import signal
import subprocess
import sys
import textwrap
from contextlib import contextmanager
from pathlib import Path

import urllib3
from tests.support.source import ROOT

import raylite
from raylite.cli.lifecycle.cluster import find_free_ports

RAYLITE = str(Path(sys.executable).with_name("raylite"))


class Project:
    def __init__(self, folder, url, token):
        self.folder, self.url = shutil.copytree(ROOT / "examples" / self.example, folder), url
        self.env = {**os.environ, "RAYLITE_URL": url, "RAYLITE_TOKEN": token}
        self.env["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

    def run(self, *command, status=0, **options):
        done = subprocess.run(
            command,
            cwd=self.folder,
            env=self.env,
            capture_output=True,
            text=True,
            check=False,
            timeout=900,
            **options,
        )
        assert done.returncode == status, f"{done.stdout[-3000:]}\n{done.stderr[-9000:]}"
        return done

    def create_tenants(self, count):
        self.run(*self.migrate_template)
        template = raylite.connect(self.template)
        template.execute(f"INSERT INTO {self.table} VALUES (1, 'a')")
        return [template.fork(f"tenant-{number:03}") for number in range(count)]

    def migrate(self, *options, status=0):
        return json.loads(self.run(*self.migrate_tenants, "--json", *options, status=status).stdout)

    @contextmanager
    def migrating(self, *options):
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen(
            [*self.migrate_tenants, "--json", *options], cwd=self.folder, env=self.env, **pipes
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    @contextmanager
    def serving(self):
        """Run the guide's development server, and yield a client that waits for it."""
        [port] = find_free_ports(1)
        retries = urllib3.Retry(200, backoff_factor=0.1, backoff_max=0.3)
        with (
            urllib3.HTTPConnectionPool("127.0.0.1", port, retries=retries, timeout=60) as client,
            subprocess.Popen(
                [*self.serve, str(port)], cwd=self.folder, env=self.env, start_new_session=True
            ) as server,
        ):
            try:
                yield client
            finally:
                os.killpg(server.pid, signal.SIGKILL)  # Django's reloader has a child

    def add_migration(self, code="pass", *, atomic=True):
        """Add an indexed column, and append "!" to each note. Then run `code`, which has `sql` and the first `body`."""
        code = f"""sql("UPDATE {self.table} SET body = body || '!'")
body = sql("SELECT body FROM {self.table}").fetchone()[0]
{code}"""
        text = f"import os, time\ndef change(sql, apps=None):\n{textwrap.indent(code, '    ')}\n"
        (self.folder / self.second_file).write_text(text + self.second.format(atomic=atomic))

    def bodies(self, tenants):
        return [one.execute(f"SELECT body FROM {self.table} WHERE id = 1").rows[0][0] for one in tenants]


class Django(Project):
    example, template, table = "django_tenants", "template-tenant", "notes_note"
    migrate_template = (sys.executable, "manage.py", "migrate")
    migrate_tenants = (sys.executable, "manage.py", "migrate_tenants")
    serve = (sys.executable, "manage.py", "runserver")
    backwards = ("notes", "0001")
    second_file, second_name = "notes/migrations/0002_rank.py", "notes.0002_rank"
    refuse_record = (
        "CREATE TRIGGER refuse BEFORE INSERT ON django_migrations BEGIN SELECT raise(ABORT, 'no'); END"
    )
    rank_each_row = (
        'for note in apps.get_model("notes", "Note").objects.iterator(): note.rank = note.id; note.save()'
    )
    second = """
from django.db import connection, migrations, models
class Migration(migrations.Migration):
    atomic = {atomic}
    dependencies = [("notes", "0001_initial")]
    operations = [
        migrations.AddField("note", "rank", models.IntegerField(null=True, db_index=True)),
        migrations.RunPython(lambda apps, _: change(connection.cursor().execute, apps), migrations.RunPython.noop),
    ]
"""

    def manage(self, *arguments, **options):
        return self.run(sys.executable, "manage.py", *arguments, **options)

    def configure(self, settings):
        with (self.folder / "notes/settings.py").open("a") as file:
            print(settings, file=file)


class Alembic(Project):
    example, template, table = "sqlalchemy_tenants", "template", "notes"
    migrate_template = (sys.executable, "-m", "alembic", "upgrade", "head")
    migrate_tenants = (RAYLITE, "migrations", "alembic", "tenant-*")
    serve = ("uvicorn", "app:app", "--port")
    backwards = ("--downgrade", "--revision=0001")
    second_file, second_name = "migrations/versions/0002_rank.py", "0002"
    refuse_record = (
        "CREATE TRIGGER refuse BEFORE UPDATE ON alembic_version BEGIN SELECT raise(ABORT, 'no'); END"
    )
    rank_each_row = (
        'for (n,) in sql("SELECT id FROM notes"): sql("UPDATE notes SET rank = id WHERE id = ?", (n,))'
    )
    second = """
import contextlib, sqlalchemy as sa
from alembic import op
revision, down_revision = "0002", "0001"
def upgrade():
    with op.batch_alter_table("notes", recreate="always") as batch:
        batch.add_column(sa.Column("rank", sa.Integer))
    with contextlib.nullcontext() if {atomic} else op.get_context().autocommit_block():
        change(op.get_bind().exec_driver_sql)
def downgrade():
    op.drop_column("notes", "rank")
"""
