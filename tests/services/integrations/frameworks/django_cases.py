"""Tests that `manage.py test` runs in the example project. test_django_tenants.py starts them."""

import asyncio
import gc
import io
import pickle
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch
from urllib.request import urlopen

import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib import admin
from django.contrib.auth.models import Group, User
from django.contrib.contenttypes.models import ContentType
from django.contrib.sites.models import Site
from django.core.cache import cache
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.core.management import CommandError, call_command
from django.db import IntegrityError, OperationalError, connection, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.sqlite3 import base as sqlite
from django.http import JsonResponse, StreamingHttpResponse
from django.template import engines
from django.template.response import SimpleTemplateResponse
from django.test import LiveServerTestCase, TestCase, override_settings
from django.urls import path
from notes.models import Note
from notes.urls import notes

import raylite
from raylite.django.tenants import (
    NoTenant,
    cache_key,
    create_tenant,
    current_tenant,
    delete_tenant,
    list_tenants,
    temporary_tenant,
    tenant,
)
from raylite.integrations.dbapi import django_backend
from raylite.integrations.django_tenants import current
from raylite.integrations.django_tenants.backend import CONNECTION_STATE
from raylite.integrations.django_tenants.checks import check_settings
from raylite.router.remote import gateway

TENANTS = ("acme", "globex")


def bodies():
    return [one.body for one in Note.objects.order_by("id")]


def fail(request):
    with transaction.atomic():
        Note.objects.create(body="failed")
        raise KeyError


async def stream_async(request):
    await Note.objects.acreate(body=request.headers["tenant"])

    async def parts():
        await asyncio.sleep(0)
        yield ",".join([one.body async for one in Note.objects.all()])

    return StreamingHttpResponse(parts())


async def download(request):
    async def parts():
        try:
            with tenant("globex"):
                try:
                    yield "first"
                    yield "second"
                finally:
                    await Note.objects.acreate(body="inside")
        finally:
            await Note.objects.acreate(body="outside")

    return StreamingHttpResponse(parts())


def each_tenant():
    for name in TENANTS:
        with tenant(name):
            yield name


def refusal(**changed):
    with override_settings(**changed):
        try:
            check_settings()
            WSGIHandler()
        except ImproperlyConfigured as error:
            return str(error)
    return ""


def local_cache(function):
    return {"default": {**settings.CACHES["default"], "KEY_FUNCTION": function}}


urlpatterns = [
    path("download", download),
    path("admin/", admin.site.urls),
    path("notes", notes),
    path("fail", fail),
    path("name", lambda request: JsonResponse([current_tenant()], safe=False)),
    path("stream", lambda request: StreamingHttpResponse(bodies()[0] for _ in range(2))),
    path("stream-async", stream_async),
]


@contextmanager
def requests():
    sent, encode = [], gateway._encode
    with patch.object(gateway, "_encode", lambda body: sent.append(body["requests"][0]) or encode(body)):
        yield sent


@override_settings(ROOT_URLCONF=__name__, RAYLITE_TENANT=lambda request: request.headers.get("tenant"))
class Tenants(TestCase):
    @classmethod
    def setUpTestData(cls):
        for name in TENANTS:
            create_tenant(name)

    def setUp(self):
        for name in TENANTS:
            with tenant(name):
                Note.objects.all().delete()
                Note.objects.create(body=name)

    def get(self, url, name):
        return self.client.get(url, headers={"tenant": name})

    def test_atomic_covers_the_tenant_and_a_failed_request_leaves_nothing(self):
        with pytest.raises(KeyError):
            self.get("/fail", "acme")
        assert current_tenant() == "testserver"
        assert [self.get("/notes", one).json()["notes"] for one in TENANTS] == [["acme"], ["globex"]]

    def test_query_without_a_tenant_is_an_error(self):
        with tenant("acme"):
            assert self.client.get("/name").json() == [None]
            with pytest.raises(NoTenant):
                self.client.get("/notes")
        with patch.object(current, "_default"), ThreadPoolExecutor(1) as pool:
            current.set_default_tenant(None)
            assert pool.submit(tenant("acme")(bodies)).result() == ["acme"]
            assert isinstance(pool.submit(bodies).exception(), NoTenant)

    def test_cache_without_a_tenant_is_refused_only_in_a_thread_that_chose_none(self):
        with patch.object(current, "_default"), ThreadPoolExecutor(1) as pool:
            current.set_default_tenant(None)
            cache.set("shared", 1)  # as in a command
            assert isinstance(pool.submit(cache.get, "shared").exception(), NoTenant)
            assert pool.submit(tenant(None)(cache.get), "shared").result() == 1
            assert asyncio.run(cache.aget("shared")) == 1
            assert tenant("acme")(cache.get)("shared") is None

    async def test_cache_finds_its_database_on_an_event_loop(self):
        with tenant("acme"):
            cache.set("loop", 1)
        assert [await tenant(one)(cache.aget)("loop") for one in TENANTS] == [1, None]

    def test_bad_name_is_not_found(self):
        for name in ("nobody", "_template", "", "*", "../x", "acme/", "acme?", "x" * 60, "ä"):
            assert self.get("/notes", name).status_code == 404, name
        with pytest.raises(raylite.InvalidName), tenant("_template"):
            pass
        assert list_tenants() == [*TENANTS, "testserver"]

    def test_transaction_includes_its_own_tenant_and_refuses_another(self):
        with tenant("acme"):
            with suppress(KeyError), transaction.atomic():
                with tenant("acme"):
                    Note.objects.create(body="inner")
                with tenant("globex"), pytest.raises(transaction.TransactionManagementError):
                    Note.objects.create(body="outside")
                raise KeyError
            assert bodies() == ["acme"]
            found = []
            with transaction.atomic():
                transaction.on_commit(lambda: found.extend(tenant("globex")(bodies)()))
            assert found == ["globex"]

    def test_streamed_response_keeps_its_tenant(self):
        parts = zip(*(self.get("/stream", one).streaming_content for one in TENANTS), strict=True)
        assert [(*one, current_tenant()) for one in parts] == [(b"acme", b"globex", "testserver")] * 2

    async def test_concurrent_async_requests_share_a_thread_but_no_tenant(self):
        async def visit(name):
            response = await self.async_client.get("/stream-async", headers={"tenant": name})
            return {*(await anext(response.streaming_content)).decode().split(",")}

        assert await asyncio.gather(*map(visit, TENANTS * 4)) == [{one} for one in TENANTS * 4]

    def test_admin_works_and_its_login_stays_in_the_tenant(self):
        with tenant("acme"):
            self.client.force_login(User.objects.create_superuser("ada"))
        self.client.post("/admin/auth/group/add/", {"name": "editors"}, headers={"tenant": "acme"})
        assert [tenant(one)(Group.objects.count)() for one in TENANTS] == [1, 0]
        assert [self.get("/admin/", one).status_code for one in TENANTS] == [200, 302]

    def test_caches_are_separate(self):
        Site.objects.clear_cache()
        for number, name in enumerate(TENANTS, 100):
            with tenant(name):
                Site.objects.update(name=name)
                ContentType.objects.create(id=number, app_label="a", model="b")
                cache.set("key", name)

        def cached():
            return (
                Site.objects.get_current().name,
                cache.get("key"),
                ContentType.objects.get_by_natural_key("a", "b").id,
            )

        for count in (4, 2):  # a block's first lookup always runs
            with requests() as sent:
                assert [tenant(one)(cached)() for one in TENANTS] == [
                    ("acme", "acme", 100),
                    ("globex", "globex", 101),
                ]
            assert len([one for one in sent if not one.transaction]) == count

    def test_cache_identifies_the_database_even_if_another_process_replaces_it(self):
        def visit(*, queries):
            with tenant("again"):
                if queries:
                    bodies()
                return cache.add("page", 1), cache.add("page", 1)

        # A new handle waits this long before it believes that its name has another database.
        self.enterContext(patch("raylite.protocol.limits.CONFIRM_SECONDS", 0))
        for queries in (False, False, True, False):
            with patch("raylite.client.known_databases.forget"):
                create_tenant("again")
                assert (visit(queries=queries), visit(queries=not queries)) == ((True, False), (False, False))
                with requests() as sent:
                    visit(queries=queries)
                assert len([one for one in sent if not one.transaction]) == 1
                delete_tenant("again")
        assert visit(queries=False) == (True, False), "a tenant without a database can use the cache"

    def test_long_block_does_not_pass_to_a_namesake(self):
        def replace():
            delete_tenant("socket")
            create_tenant("socket").execute("INSERT INTO notes_note (body) VALUES ('next customer')")

        create_tenant("socket")
        self.addCleanup(delete_tenant, "socket")
        with tenant("socket"), ThreadPoolExecutor(1) as elsewhere:
            assert bodies() == []
            elsewhere.submit(replace).result()
            connection.close()  # as Channels does after each message
            with pytest.raises(OperationalError, match="no database"):
                bodies()
            replace()
            assert bodies() == ["next customer"]

    def test_settings_that_share_data_are_refused(self):
        engine, shared = (
            "django.contrib.sessions.backends.",
            "django.core.cache.backends.base.default_key_func",
        )
        assert (
            refusal() == refusal(SESSION_ENGINE=f"{engine}cache") == refusal(CACHES=local_cache(shared)) == ""
        )
        assert refusal(CACHES=local_cache(lambda *key: cache_key(*key).upper())) == ""
        for function in (None, lambda key, *_: key, lambda key, *_: f"{current_tenant()}:{key}"):
            assert "KEY_FUNCTION" in refusal(CACHES=local_cache(function))
        for name in ("file", "signed_cookies", "cache", "cached_db"):
            assert "SESSION_ENGINE" in refusal(SESSION_ENGINE=engine + name, CACHES=local_cache(shared))
        for early in (
            "django.middleware.cache.UpdateCacheMiddleware",
            "raylite.django.tenants.TenantSessionMiddleware",
        ):
            assert early in refusal(MIDDLEWARE=[early, *settings.MIDDLEWARE])
            assert refusal(MIDDLEWARE=[*settings.MIDDLEWARE, early]) == ""
        with patch.object(sys, "flags", SimpleNamespace(thread_inherit_context=1)):
            assert "INHERIT_CONTEXT" in refusal()

    def test_tenants_that_share_cookies_keep_both_logins(self):
        own = "raylite.django.tenants.TenantSessionMiddleware"
        middleware = [own if one.endswith(".SessionMiddleware") else one for one in settings.MIDDLEWARE]
        self.enterContext(override_settings(MIDDLEWARE=middleware))
        for name in TENANTS:
            with tenant(name):
                User.objects.create_superuser("grace", password="x")
            self.addCleanup(tenant(name)(lambda: User.objects.filter(username="grace").delete()))
            self.client.post(
                "/admin/login/", {"username": "grace", "password": "x"}, headers={"tenant": name}
            )
        assert [self.get("/admin/", one).status_code for one in TENANTS * 2] == [200] * 4
        self.client.post("/admin/logout/", headers={"tenant": "acme"})
        assert [self.get("/admin/", one).status_code for one in TENANTS] == [302, 200]

    def test_name_that_differs_only_in_case_is_taken(self):
        with pytest.raises(raylite.DatabaseExists, match="tenant-acme"):
            create_tenant("aCme")
        with temporary_tenant("Acme-2"):
            assert bodies() == []

    def test_generator_cannot_open_a_block_by_any_route(self):
        @contextmanager
        def chosen():
            with tenant("acme"):
                yield

        class Chosen(ExitStack):
            def __enter__(self):
                self.enter_context(tenant("acme"))

        def opening(new):
            with new():
                yield

        def with_helper(enter):
            with ExitStack() as stack:
                enter(stack)
                yield

        def consuming():
            for _ in each_tenant():
                yield

        for generator in (
            each_tenant(),
            *map(opening, (chosen, Chosen, partial(temporary_tenant, "never"))),
            with_helper(lambda stack: stack.enter_context(tenant("acme"))),
            with_helper(lambda stack: stack.enter_context(chosen())),
            with_helper(lambda _: tenant("acme").__enter__()),
            tenant("globex")(consuming)(),
            iter(StreamingHttpResponse(consuming())),
        ):
            with pytest.raises(NoTenant, match="cannot open a tenant's block"):
                next(generator)
            assert current_tenant() == "testserver"
        assert "never" not in list_tenants()

    def test_block_that_cannot_reach_a_consumer_is_allowed(self):
        def first_body(name):
            with tenant(name):
                return bodies()[0]

        assert tuple(first_body(one) for one in TENANTS) == TENANTS
        with tenant("globex"):
            assert [(one, bodies()) for one in tenant(None)(each_tenant)()] == [
                (one, ["globex"]) for one in TENANTS
            ]

    def test_unfinished_generator_does_not_affect_later_requests(self):
        @tenant("acme")
        def feed():
            with transaction.atomic():
                yield

        with tenant("globex"):
            next(unfinished := feed())
        self.addCleanup(unfinished.close)
        assert current_tenant() == "testserver"
        assert self.get("/notes", "globex").json() == {"notes": ["globex"]}
        assert not tenant("acme")(lambda: connection.in_atomic_block)()

    def test_collected_generator_ends_in_its_tenant(self):
        ended = []

        @tenant("acme")
        def feed():
            try:
                yield
            finally:
                ended.append(current_tenant())

        cycle = [feed()]
        next(cycle[0])
        cycle.append(cycle)
        del cycle
        tenant("globex")(gc.collect)()
        assert ended == ["acme"]

    def test_stream_keeps_the_block_in_which_it_was_created(self):
        with tenant("acme"):
            with tenant("globex"):
                response = StreamingHttpResponse(bodies()[0] for _ in "a")
            assert response.getvalue() == b"globex"

    async def test_tasks_of_a_stream_keep_its_block_between_parts_and_after_it(self):
        events, tasks = [asyncio.Event(), asyncio.Event()], []

        async def name_after(event):
            await event.wait()
            return current_tenant()

        async def parts():
            with tenant("acme"):
                tasks.extend(asyncio.create_task(name_after(one)) for one in events)
                yield "first"
            yield "second"

        content = tenant("globex")(lambda: StreamingHttpResponse(parts()))().streaming_content
        for event, index in zip(events, (0, 1), strict=True):
            await asyncio.wait([asyncio.ensure_future(anext(content))])
            event.set()
            assert await tasks[index] == "acme"

    async def test_unfinished_async_generator_ends_in_its_tenant(self):
        ended = asyncio.Queue()

        async def parts(cycle):
            try:
                yield "first"
            finally:
                await asyncio.sleep(0)
                ended.put_nowait(current_tenant())

        response = tenant("acme")(lambda: StreamingHttpResponse(parts(None)))()
        await anext(content := response.streaming_content)
        await sync_to_async(response.close)()
        assert ended.get_nowait() == "acme"
        await content.aclose()

        cycle = []
        cycle.append(tenant("acme")(parts)(cycle))
        await anext(cycle[0])
        del cycle
        with tenant("globex"):
            gc.collect()
        assert await asyncio.wait_for(ended.get(), 30) == "acme"

    def test_decorator_covers_the_response_or_refuses(self):
        page = engines["django"].from_string("{{ notes.get.body }}")
        after = []

        def add_callback(response):
            response.add_post_render_callback(
                lambda one: after.append(pickle.dumps(one) and current_tenant())
            )
            return response

        view = tenant("acme")(lambda: add_callback(SimpleTemplateResponse(page, {"notes": Note.objects})))
        assert (add_callback(view()).render().content, after) == (b"acme", ["acme", "testserver"])
        assert tenant("acme")(lambda: StreamingHttpResponse(bodies()[0] for _ in "a"))().getvalue() == b"acme"
        with pytest.raises(TypeError, match="Decorate its methods"):
            tenant("acme")(TestCase)
        with pytest.raises(TypeError, match="below @contextmanager"):
            tenant("acme")(contextmanager(each_tenant))()

    def test_cursor_refuses_another_tenants_block(self):
        with tenant("acme"):
            cursor = connection.cursor()
            with tenant("globex"), pytest.raises(NoTenant, match="cursor belongs"):
                cursor.execute("DELETE FROM notes_note")
        assert cursor.execute("SELECT body FROM notes_note").fetchall() == [("acme",)]

    def test_commit_callback_keeps_its_tenant_in_a_shared_database_and_when_captured(self):
        found = []
        callback = partial(lambda text: found.append((text, current_tenant())), "ran")
        connections["shared"] = sqlite.DatabaseWrapper(
            {**connection.settings_dict, "NAME": ":memory:", "OPTIONS": {}}, "shared"
        )
        self.addCleanup(connections.__delitem__, "shared")
        self.addCleanup(connections["shared"]._close)
        with tenant("acme"), transaction.atomic("shared"), tenant("globex"):
            transaction.on_commit(callback, "shared")
            assert not found
        with self.captureOnCommitCallbacks(execute=True) as captured:
            transaction.on_commit(callback)
        assert found == [("ran", "globex"), ("ran", "testserver")]
        assert (captured, captured[0].args) == ([callback], ("ran",))

    def test_with_tenant_behaves_as_a_command_under_call_command(self):
        output = io.StringIO()
        call_command("with_tenant", "acme", "dumpdata", "notes", "--indent", "1", stdout=output)
        assert output.getvalue().count('"body": "acme"') == 1
        with pytest.raises(CommandError, match="No installed app"):
            call_command("with_tenant", "acme", "dumpdata", "nothing")

    def test_commands_about_the_schema_use_the_template(self):
        commands = {
            "showmigrations notes": "[X] 0001_initial",
            "sqlmigrate notes 0001": "CREATE TABLE",
            "sqlflush": "notes_note",
            "inspectdb notes_note": "class NotesNote",
        }
        for command, text in commands.items():
            with tenant(None):
                call_command(*command.split(), stdout=(output := io.StringIO()))
            assert text in output.getvalue()

    def test_recreated_tenant_starts_empty(self):
        name = str(uuid.UUID(int=1))
        for _ in range(2):
            with temporary_tenant(name):
                assert (bodies(), Site.objects.get_current().name) == ([], "example.com")
                Note.objects.create(body="old")
                Site.objects.get_current().name = "old"
        assert self.get("/name", name).status_code == 404
        with patch("raylite.client.known_databases.forget"), temporary_tenant(name):  # as in another process
            bodies()
        assert self.get("/notes", name).status_code == 404

    def test_cookie_carries_the_bookmark_and_a_bad_one_is_harmless(self):
        def post(name):
            return (
                self.client.post("/notes", {"body": "new"}, headers={"tenant": name})
                .cookies[f"raylite-{name}"]
                .value
            )

        self.enterContext(patch.dict(connection.settings_dict["OPTIONS"], consistency="first-unconstrained"))
        own, foreign = map(post, TENANTS)
        with requests() as sent:
            assert not self.get("/notes", "acme").cookies
        assert [(one.bookmark, one.primary) for one in sent if not one.transaction] == [(own, False)]
        for bad in (foreign, "f" + own[1:], "junk", "0", "first-primary", "%00é" * 900):
            self.client.cookies["raylite-acme"] = bad
            assert self.get("/notes", "acme").json() == {"notes": ["acme", "new"]}
        with requests() as sent, tenant("acme"):
            bodies()
        assert sent[0].primary, "a task has no cookie"

    def test_failed_check_ends_the_schema_editors_transaction(self):
        with tenant("acme"):
            with pytest.raises(IntegrityError), connection.schema_editor() as editor:
                editor.execute("INSERT INTO auth_user_groups (user_id, group_id) VALUES (77, 77)")
            assert not connection.in_atomic_block
            with pytest.raises(IntegrityError, match=r"^FOREIGN KEY constraint failed$"):
                User.groups.through.objects.create(user_id=77, group_id=77)

    def test_every_attribute_of_djangos_wrapper_is_accounted_for(self):
        shared = {"settings_dict", "alias", "queries_log", "force_debug_cursor", "execute_wrappers"}
        shared |= {"client", "creation", "features", "introspection", "ops", "validation"}
        plain = django_backend.DatabaseWrapper(connections["default"].settings_dict)
        assert isinstance(plain, BaseDatabaseWrapper)
        assert {one for one in vars(plain) if not one.startswith("_thread")} - shared == {*CONNECTION_STATE}


@override_settings(ROOT_URLCONF=__name__)
class Servers(LiveServerTestCase):
    def test_live_server_has_the_tests_tenant(self):
        Note.objects.create(body="live")
        with urlopen(f"{self.live_server_url}/notes") as page:
            assert b"live" in page.read()
        assert b"live" in self.client.get("/notes", headers={"host": "TESTSERVER"}).content
        assert self.client.get("/notes", headers={"host": "nobody.localhost:80"}).status_code == 404

    def test_async_stream_is_closed_in_its_tenants_after_a_disconnect(self):
        async def serve():
            messages = asyncio.Queue()
            messages.put_nowait({"type": "http.request"})

            async def send(message):
                if message.get("body"):
                    messages.put_nowait({"type": "http.disconnect"})
                    await asyncio.Future()

            scope = {
                "type": "http",
                "method": "GET",
                "path": "/download",
                "headers": [(b"host", b"acme.localhost")],
            }
            await ASGIHandler()(scope, messages.get, send)

        before = {name: tenant(name)(bodies)() for name in TENANTS}
        asyncio.run(serve())
        after = [tenant(name)(bodies)() for name in TENANTS]
        assert after == [[*before["acme"], "outside"], [*before["globex"], "inside"]]

    def setUp(self):
        for name in {*TENANTS} - {*list_tenants()}:
            create_tenant(name)
