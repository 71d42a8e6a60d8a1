"""Tests of the bookmark's cookies and of read-only requests. test_django_regions.py starts them."""

from contextlib import suppress
from unittest import skipUnless
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import User
from django.contrib.sessions.models import Session
from django.core.cache import cache
from django.db import IntegrityError, OperationalError, connection, transaction
from django.http import HttpResponse
from django.test import TestCase, TransactionTestCase, override_settings
from django.urls import path
from notes.models import Note

import raylite
from raylite.django.tenants import create_tenant, delete_tenant, tenant
from raylite.router.remote import gateway

COOKIE = "raylite-testserver" if connection.has_tenants else "raylite-db.default"
WORK = []


def run(request):
    return HttpResponse(str(WORK[-1](request)))


@transaction.non_atomic_requests
async def async_user(request):
    return HttpResponse(str(await request.auser()))


urlpatterns = [
    path("atomic", run),
    path("plain", transaction.non_atomic_requests(lambda request: run(request))),  # noqa: PLW0108 - it marks its argument
    path("async-user", async_user),
]
PATHS = ("/atomic", "/plain")


class Requests:
    def get(self, url, work):
        WORK.append(work)
        return self.client.get(url)

    def post(self, url, work):
        WORK.append(work)
        return self.client.post(url)


class Housekeeping(Requests):
    def users(self):
        """Log in, and yield the user with a function that shows a page's user, for each way to read it."""
        user = User.objects.create_user("ada", password="old")
        for url, work in (
            *((one, lambda request: request.user) for one in PATHS),
            ("/atomic", lambda request: async_to_sync(request.auser)()),
            ("/async-user", None),
        ):
            self.client.force_login(user)
            yield user, lambda url=url, work=work: self.get(url, work).content

    def test_password_change_logs_out_other_browsers(self):
        for user, show in self.users():
            user.set_password("new")
            user.save()
            assert ([show(), show()], Session.objects.count()) == ([b"AnonymousUser"] * 2, 0)

    def test_rotated_key_keeps_users_logged_in(self):
        for _, show in self.users():
            before = self.client.session.session_key
            with override_settings(SECRET_KEY="new", SECRET_KEY_FALLBACKS=["only for development"]):
                assert [show(), show()] == [b"ada"] * 2
                assert Session.objects.get().session_key != before
                self.client.logout()

    def test_database_cache_works_but_the_view_still_cannot_write(self):
        def count(_):
            Note.objects.count()
            return cache.get("old"), cache.add("n", 1), cache.incr("n"), "n" in cache, cache.delete("n")

        for url in PATHS:
            cache.set("old", 1, -5)
            assert self.get(url, count).content == b"(None, True, 2, True, True)"
            for write in (Note.objects.create, lambda: Session.objects.all().delete()):
                with pytest.raises(OperationalError, match="read-only"):
                    self.get(url, lambda _, write=write: (cache.clear(), transaction.atomic(write)()))


@override_settings(ROOT_URLCONF=__name__)
class InsideATestsTransaction(Housekeeping, TestCase):
    pass


@override_settings(ROOT_URLCONF=__name__)
class AsInProduction(Housekeeping, TransactionTestCase):
    pass


def database():
    name = connection.settings_dict["NAME"].replace("*", "testserver")
    return raylite.connect(name).with_session("first-primary")


@override_settings(ROOT_URLCONF=__name__)
class Cookies(Requests, TransactionTestCase):
    def test_attempt_to_write_sets_the_cookie_although_no_row_changes(self):
        def failing(write):
            def work(_):
                with suppress(IntegrityError):
                    write()

            return work

        def raw():
            connection.cursor().execute("WITH one AS (SELECT 1) INSERT INTO notes_note SELECT *, '' FROM one")

        other = database()
        other.execute("INSERT INTO notes_note VALUES (1, 'first')")
        for url, work in (
            ("/plain", failing(lambda: Note.objects.create(id=1))),
            ("/plain", failing(raw)),
            ("/plain", lambda _: Note.objects.bulk_create([Note(id=1)], ignore_conflicts=True)),
            ("/plain", lambda _: Note.objects.filter(id=2).update(body="")),
            ("/atomic", failing(lambda: Note.objects.create(id=1))),
            ("/atomic", lambda _: Note.objects.get_or_create(id=1)),
        ):
            other.execute("UPDATE notes_note SET body = body || '!'")
            self.client.cookies.clear()
            assert self.post(url, work).cookies[COOKIE].value >= other.bookmark

    def test_read_or_refused_write_sets_no_cookie(self):
        def refused(_):
            with pytest.raises(OperationalError):
                connection.cursor().execute("WITH one AS (SELECT 1) DELETE FROM notes_note")

        assert not self.post("/plain", lambda _: Note.objects.count()).cookies
        for url in PATHS:
            assert not self.get(url, lambda _: Note.objects.count()).cookies
            assert not self.get(url, refused).cookies

    def test_cookie_goes_where_the_sessions_goes(self):
        scope = {"domain": ".example.com", "path": "/shop", "secure": True, "samesite": "None"}
        with override_settings(**{f"SESSION_COOKIE_{name.upper()}": value for name, value in scope.items()}):
            cookie = self.post("/plain", lambda _: Note.objects.create()).cookies[COOKIE]
        assert {name: cookie[name] for name in scope} == scope

    def write_tenants(self, *names):
        for name in names:
            create_tenant(name)
            self.addCleanup(delete_tenant, name)
        return self.post("/plain", lambda _: [tenant(one)(Note.objects.create)() for one in names]).cookies

    @skipUnless(connection.has_tenants, "it needs tenants")
    def test_each_written_tenant_gets_a_cookie(self):
        with override_settings(RAYLITE_TENANT=lambda _: None):
            assert {*self.write_tenants("a", "b")} == {"raylite-a", "raylite-b"}

    @skipUnless(connection.has_tenants, "it needs tenants")
    def test_user_with_too_many_cookies_starts_at_the_primary(self):
        def starts_at_primary():
            sent, encode = [], gateway._encode
            with patch.object(gateway, "_encode", lambda body: sent.extend(body["requests"]) or encode(body)):
                WORK.append(lambda _: Note.objects.count())
                assert not self.client.get("/plain", headers={"host": "c.localhost"}).cookies
            return next(one.primary for one in sent if hasattr(one, "primary"))

        self.enterContext(patch("raylite.protocol.limits.BOOKMARK_COOKIES", 2))
        create_tenant("c")
        self.addCleanup(delete_tenant, "c")
        self.write_tenants("a", "b")
        assert not starts_at_primary()
        assert {*self.write_tenants("d")} == {"raylite-all.primary"}
        assert starts_at_primary()
