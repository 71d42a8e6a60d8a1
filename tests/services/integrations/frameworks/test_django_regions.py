"""The middleware for several regions, with and without tenants, under WSGI and ASGI."""

import shutil
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ONE_DATABASE = """
DATABASES["default"] |= {"ENGINE": "raylite.django", "CONN_MAX_AGE": None}
DATABASES["default"]["NAME"] = DATABASES["default"]["NAME"].replace("*", "000")
INSTALLED_APPS, MIDDLEWARE[0] = ["notes"], "raylite.django.middleware.BookmarkMiddleware"
"""
PROGRAM = """
import time, pytest, raylite, os
from asgiref.sync import async_to_sync, sync_to_async
from django.db import OperationalError, connection, transaction
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.test import AsyncClient, Client, RequestFactory
from django.urls import path
from notes import urls
from notes.models import Note
from raylite.django.middleware import writes
from raylite.router.remote.transport import GatewayTransport

def add(request):
    return HttpResponse(Note.objects.create(body="x").id)

@transaction.non_atomic_requests
async def elsewhere(request):
    return await sync_to_async(add, thread_sensitive=False)(request)

@transaction.non_atomic_requests
def nested(request):
    add(request)
    return HttpResponse(WSGIHandler().get_response(RequestFactory().get("/empty")).status_code)

urls.urlpatterns += [path("elsewhere", elsewhere), path("nested", nested), path("empty", lambda _: HttpResponse())]

def twice(request):
    before = Note.objects.count()
    other.execute("INSERT INTO notes_note (body) VALUES ('y')", timeout=2)
    other.execute("SELECT 1")
    return HttpResponse(Note.objects.count() - before)

urls.urlpatterns += [path("add", add), path("own/add", add)]
urls.urlpatterns += [path("marked", writes(lambda one: add(one))), path("twice", twice)]
other = raylite.connect(os.environ["RAYLITE_URL"] + "/db/tenant-000").with_session()
while (meta := other.prepare("SELECT 1").run().meta).served_by_primary:
    time.sleep(0.05)
sent, end = [], GatewayTransport._end_attempt

def record(self, connections, query, answer):
    if query.mode != "rollback":
        sent.append((query, answer))
    return end(self, connections, query, answer)

GatewayTransport._end_attempt = record

for client in Client(), AsyncClient():
    get, post = (async_to_sync(one) if isinstance(client, AsyncClient) else one for one in (client.get, client.post))
    assert get("/twice").content == b"0"
    with pytest.raises(OperationalError, match="(?s)read-only.*RAYLITE_WRITING_PATHS"):
        get("/add")
    with pytest.raises(OperationalError, match="read-only"):
        get("/elsewhere")
    assert post("/elsewhere").cookies and post("/nested").cookies
    assert get("/marked").cookies and get("/own/add").cookies
    (cookie,) = post("/notes", {"body": "mine"}).cookies.values()
    assert cookie.value == sent[-1][1].bookmark

    other.execute("INSERT INTO notes_note (body) VALUES ('elsewhere')")
    client.cookies[cookie.key] = other.bookmark
    sent.clear()
    page = get("/notes")
    assert page.json()["notes"][-2:] == ["mine", "elsewhere"] and not page.cookies
    assert all(query.bookmark == other.bookmark and not answer.primary for query, answer in sent), sent
    client.cookies[cookie.key] = "first-primary"
    assert not get("/empty").cookies
    client.cookies[cookie.key] = "forged"
    assert get("/notes").content == page.content

    offer = {"x-raylite-replay-regions": f"oc {meta.served_by_region}"}
    for response in post("/notes", {"body": "no"}, headers=offer), get("/marked", headers=offer):
        assert (response.status_code, response["x-raylite-replay"]) == (409, meta.served_by_region)
    assert get("/notes", headers=offer).content == page.content
    assert post("/add", headers={"x-raylite-replay-regions": "oc"}).status_code == 200
print("done")
"""


@pytest.mark.parametrize("settings", ["", ONE_DATABASE], ids=["tenants", "one database"])
def test_pages_read_one_snapshot_of_a_replica_and_writes_are_replayed(django_project, settings):
    django_project.create_tenants(1)
    (django_project.folder / "own.py").write_text(
        f"from notes.regions import *\n{settings}\n"
        "ALLOWED_HOSTS, RAYLITE_TENANT, RAYLITE_WRITING_PATHS = ['*'], lambda _: '000', ['/own/']"
    )
    assert "done" in django_project.manage("shell", "--settings=own", "-c", PROGRAM).stdout


DEFAULT_CONSISTENCY = """
import asyncio, contextlib, os, time, raylite
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.db import connection
from django.http import HttpResponse
from django.test import RequestFactory
from django.urls import path
from notes import urls
from raylite.django.tenants import tenant
from raylite.router.remote.transport import GatewayTransport

other = raylite.connect(os.environ["RAYLITE_URL"] + "/db/tenant-000").with_session()
while other.prepare("SELECT 1").run().meta.served_by_primary:
    time.sleep(0.05)
sent, end = [], GatewayTransport._end_attempt

def record(self, connections, query, answer):
    sent.append(query.primary)
    return end(self, connections, query, answer)

GatewayTransport._end_attempt = record

def read(request=None):
    with connection.cursor() as cursor:
        for _ in range(3):
            cursor.execute("SELECT 1")
    return HttpResponse()

def wsgi():
    WSGIHandler()(RequestFactory().get("/read").environ, lambda *_: None).close()

async def asgi():
    received = asyncio.Queue()
    received.put_nowait({"type": "http.request"})
    await ASGIHandler()({"type": "http", "method": "GET", "path": "/read"}, received.get, asyncio.Queue().put)

def work():
    with tenant("000") if connection.has_tenants else contextlib.nullcontext():
        read()

urls.urlpatterns += [path("read", read)]
for run in work, wsgi, wsgi, work, lambda: asyncio.run(asgi()), work:
    sent.clear()
    run()
    assert sent == [True, run is work, run is work], (run, sent)
print("done")
"""


@pytest.mark.parametrize("settings", ["", ONE_DATABASE], ids=["tenants", "one database"])
def test_only_a_requests_later_reads_use_a_replica_by_default(django_project, settings):
    django_project.create_tenants(1)
    (django_project.folder / "own.py").write_text(
        f"from notes.settings import *\n{settings}\nALLOWED_HOSTS, RAYLITE_TENANT = ['*'], lambda _: '000'"
    )
    assert "done" in django_project.manage("shell", "--settings=own", "-c", DEFAULT_CONSISTENCY).stdout


WITH_SESSIONS = """
INSTALLED_APPS += [f"django.contrib.{one}" for one in ("auth", "contenttypes", "sessions")]
MIDDLEWARE[-1:-1] = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
CACHES["default"] |= {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
if "raylite.django.tenants" not in INSTALLED_APPS:
    del CACHES["default"]["KEY_FUNCTION"]
"""


@pytest.mark.parametrize("settings", ["", ONE_DATABASE], ids=["tenants", "one database"])
def test_users_see_their_writes_and_django_keeps_house_in_a_get(django_project, settings):
    (django_project.folder / "own.py").write_text(f"from notes.regions import *\n{settings}\n{WITH_SESSIONS}")
    shutil.copy(Path(__file__).with_name("django_write_cases.py"), django_project.folder)
    assert "Ran 11 tests" in django_project.manage("test", "--settings=own", "django_write_cases").stderr
