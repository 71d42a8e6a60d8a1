"""Tests that `manage.py test` runs in the example project. test_django_tenants.py starts them."""

import asyncio
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from unittest.mock import patch

import pytest
from django.contrib import admin
from django.contrib.auth.models import Group, User
from django.contrib.contenttypes.models import ContentType
from django.contrib.sites.models import Site
from django.core import checks
from django.core.cache import cache
from django.db import IntegrityError, connection, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.http import JsonResponse, StreamingHttpResponse
from django.test import TestCase, override_settings
from django.urls import path
from notes.models import Note
from notes.urls import notes

import raylite
from raylite.django.tenants import (
    NoTenant,
    create_tenant,
    current_tenant,
    list_tenants,
    temporary_tenant,
    tenant,
)
from raylite.integrations.dbapi import django_backend
from raylite.integrations.django_tenants import current
from raylite.integrations.django_tenants.backend import CONNECTION_STATE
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


urlpatterns = [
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
        with patch.object(current, "_outermost"), ThreadPoolExecutor(1) as pool:
            current.set_default_tenant(None)
            assert pool.submit(tenant("acme")(bodies)).result() == ["acme"]
            assert isinstance(pool.submit(bodies).exception(), NoTenant)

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
        with override_settings(
            CACHES={"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}
        ):
            assert [one.id for one in checks.run_checks(tags=["caches"])] == ["raylite.E001"]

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
        for bad in (foreign, "f" + own[1:], "junk", "0", "first-primary", "\0é" * 900):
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
