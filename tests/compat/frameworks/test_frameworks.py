"""Third-party applications and tools with only `raylite-client`, against a gateway on Ray."""

import os
import re
import shutil
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.compat.frameworks.wagtail_site import (
    CREATE_USER,
    TENANTS,
    Browser,
    Site,
    create_environment,
    start_gateway,
)
from tests.services.integrations.frameworks.projects import Django
from tests.support.doc_examples import examples
from tests.support.source import ROOT

import raylite
from raylite.actors.cluster import ray_calls
from raylite.client import lifecycle
from raylite.router.background import background

NAMES = [f"t{number:02}" for number in range(20)]
GUNICORN = "gunicorn cms.wsgi --bind fd://{} --workers 2 --timeout 120"
SERVERS = {
    "sync": (f"{GUNICORN} --preload", "first-primary"),
    "gthread": (f"{GUNICORN} -k gthread --threads 5", "first-unconstrained"),
    "gevent": (f"{GUNICORN} -k gevent", "first-unconstrained"),
    "asgi": ("uvicorn --fd {} --factory django.core.asgi:get_asgi_application", "first-unconstrained"),
}
FLASK_APP = """
import os
from flask import Flask
from flask_migrate import Migrate
from flask_sqlalchemy import SQLAlchemy

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = f"raylite+{os.environ['RAYLITE_URL']}/db/template?create=true"
db = SQLAlchemy(app)
migrate = Migrate(app, db)

class Note(db.Model):
    id = db.Column(db.Integer, primary_key=True)
"""
CLEAN_UP = """
import pytest
from raylite.django.tenants import NoTenant, delete_tenant, list_tenants

with pytest.raises(NoTenant):
    list_tenants()

def test_clean_up():
    with pytest.raises(NoTenant):
        delete_tenant("real")
"""
WEBSOCKET_TEST = """
from asgiref.sync import async_to_sync
from channels.generic.websocket import WebsocketConsumer
from channels.testing import WebsocketCommunicator
from notes.models import Note
from raylite.django.tenants import temporary_tenant

class Notes(WebsocketConsumer):
    def receive(self, text_data):
        Note.objects.create(body=text_data)
        self.send(",".join(one.body for one in Note.objects.all()))

async def talk(name):
    socket = WebsocketCommunicator(in_tenant(Notes.as_asgi()), "/", [(b"host", f"{name}.localhost".encode())])
    await socket.connect(30)
    for _ in range(2):
        await socket.send_to(name)
        reply = await socket.receive_from(30)
    await socket.disconnect(timeout=30)
    return reply

def test_sockets(transactional_db):
    with temporary_tenant("one"), temporary_tenant("two"):
        assert [async_to_sync(talk)(name) for name in ("one", "two")] == ["one,one", "two,two"]
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    return create_environment(
        tmp_path_factory.mktemp("client"),
        "pytest-django",
        "pytest-xdist",
        "flask-migrate",
        "channels[daphne]",
    )


@pytest.fixture(scope="module")
def variables(tmp_path_factory):
    """The template's primary is in another region than the gateway, so that the tenants get replicas."""
    raylite.init(
        "local", data_dir=tmp_path_factory.mktemp("data"), regions=["enam", "weur"], placement="shared"
    )
    raylite.create_database("template-tenant", location_hint="enam")
    yield start_gateway("weur")
    raylite.shutdown()


@pytest.fixture(scope="module")
def site(environment, variables, tmp_path_factory):
    made = Site(environment, tmp_path_factory.mktemp("site") / "cms", TENANTS, variables)
    made.manage("migrate")
    made.manage("with_tenant", "_template", *CREATE_USER)
    made.manage("create_tenant", *NAMES)
    return made


@pytest.mark.parametrize("server", SERVERS)
def test_wagtail_keeps_20_tenants_apart_while_a_host_dies(site, server):
    published, failed, done = Counter(), Counter(), threading.Event()

    def edit(url, name):
        with Browser(url, name) as browser:
            browser.log_in()
            while not done.is_set():
                title = f"marker-{name}-{server}-{published[name] + failed[name]}"
                if (status := browser.publish(title).status_code) != 302:
                    assert status == 500
                    failed[name] += 1
                    continue
                page = browser.get("/")
                assert (page.status_code, {*re.findall(r"marker-[\w-]+", page.text)}) == (200, {title})
                assert {*re.findall(r"marker-(\w+)", browser.get("/admin/pages/").text)} == {name}
                published[name] += 1

    def wait_for_rounds(count):
        before = published.copy()
        while any(published[name] < before[name] + count for name in NAMES):
            assert not [one.result() for one in editors if one.done()]
            time.sleep(0.1)

    command, consistency = SERVERS[server]
    with site.serving(command, CONSISTENCY=consistency) as url, ThreadPoolExecutor(len(NAMES)) as pool:
        editors = [pool.submit(edit, url, name) for name in NAMES]
        try:
            wait_for_rounds(1)
            assert not failed
            info = raylite.connect(f"tenant-{NAMES[0]}").info()
            assert consistency == "first-primary" or len(info.actors) > 1, "a replica serves reads"
            os.kill(background.run(ray_calls.call(info.host, "status")).pid, signal.SIGKILL)
            wait_for_rounds(2)
        finally:
            done.set()
    assert [one.result() for one in editors] == [None] * len(NAMES)
    log = (site.folder / "log").read_text()
    errors = Counter(re.findall(r"^raylite\.protocol\.errors\.\w+\.(\w+):", log, re.MULTILINE))
    print(f"\n{server}: {published.total()} published, {failed.total()} failed {dict(errors)}")
    assert max(failed.values(), default=0) <= 1, "only a transaction that the host had open may fail"
    assert {*errors} <= {"TransactionLost"}
    assert "SIGSEGV" not in log
    for name in NAMES:
        rows = raylite.connect(f"tenant-{name}").execute("SELECT content FROM wagtailcore_revision").rows
        assert {*re.findall(r"marker-(\w+)", str(rows))} == {name}
        assert (
            published[name] <= sum(f"-{server}-" in one for (one,) in rows) <= published[name] + failed[name]
        )


def test_pytest_django_runs_tenants_tests_in_parallel(environment, variables, tmp_path):
    folder = shutil.copytree(ROOT / "examples/django_tenants", tmp_path / "project")
    [example] = [one.code for one in examples("docs/guides/django.md") if "@pytest.fixture" in one.code]
    (folder / "test_guide.py").write_text(example)
    command = ("pytest", "--ds=notes.settings", "-n2", "notes/tests.py", "test_guide.py")
    assert "3 passed" in environment.run(*command, env=variables, cwd=folder).stdout
    assert raylite.list_databases("*test_*") == []


def test_pytest_django_reaches_no_real_tenant(environment, variables, tmp_path):
    folder = shutil.copytree(ROOT / "examples/django_tenants", tmp_path / "project")
    (folder / "test_clean_up.py").write_text(CLEAN_UP)
    raylite.create_database("tenant-real")
    command = ("pytest", "--ds=notes.settings", "test_clean_up.py")
    assert "1 passed" in environment.run(*command, env=variables, cwd=folder).stdout
    raylite.delete_database("tenant-real")


def test_guides_wrapper_gives_a_websocket_its_tenant(environment, variables, tmp_path):
    folder = shutil.copytree(ROOT / "examples/django_tenants", tmp_path / "project")
    [example] = [one.code for one in examples("docs/guides/django.md") if "in_tenant" in one.code]
    (folder / "test_socket.py").write_text(example + WEBSOCKET_TEST)
    command = ("pytest", "--ds=notes.settings", "test_socket.py")
    assert "1 passed" in environment.run(*command, env=variables, cwd=folder).stdout


def test_flask_migrate_reaches_every_tenant(environment, variables, tmp_path):
    [example] = [one.code for one in examples("docs/guides/sqlalchemy.md") if "apply_alembic" in one.code]
    (tmp_path / "app.py").write_text(FLASK_APP)
    (tmp_path / "deploy.py").write_text(example.replace("tenant-*", "flask-*"))
    tenants = [raylite.connect(f"flask-{number}", create=True) for number in range(2)]
    for command in ("flask db init", "flask db migrate", "python deploy.py"):
        environment.run(*command.split(), env=variables, cwd=tmp_path)
    assert [one.execute("SELECT count(*) FROM note").rows for one in tenants] == [[(0,)]] * 2


def test_django_migrates_tenants_by_name(variables, tmp_path):
    import ray

    project = Django(tmp_path / "project", "", "")
    project.env |= {
        "RAYLITE_DATA": lifecycle.settings().data_dir,
        "RAY_ADDRESS": ray.get_runtime_context().gcs_address,
    }
    project.configure('DATABASES["default"]["NAME"] = "named-*"')
    tenants = [raylite.connect(f"named-{number}", create=True) for number in range(2)]
    assert project.migrate("--parallel=2")["applied"] == {one.name: ["notes.0001_initial"] for one in tenants}
