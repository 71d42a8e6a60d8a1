import shutil
import sys
from pathlib import Path

import pytest

import raylite

WITH_ADMIN = """
INSTALLED_APPS += [f"django.contrib.{one}" for one in "admin auth contenttypes messages sessions sites".split()]
MIDDLEWARE += [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
TEMPLATES[0]["OPTIONS"] = {"context_processors": ["django.contrib.auth.context_processors.auth"]}
SILENCED_SYSTEM_CHECKS, SITE_ID, STATIC_URL = ["admin.E404", "admin.W411"], 1, "/static/"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
"""
SHOP = """
from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.db import models

class Tag(models.Model):
    content_type = models.ForeignKey("contenttypes.ContentType", models.CASCADE)
    object_id = models.IntegerField()
    target = GenericForeignKey()

class Item(models.Model):
    name = models.TextField()
    parent = models.ForeignKey("self", models.CASCADE, null=True, related_name="parts")
    groups = models.ManyToManyField("auth.Group")
    tags = GenericRelation(Tag)

class Book(Item):
    pass
"""
SERVER = """
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from raylite.django.tenants import tenant

get_wsgi_application()
for name in ("acme", "globex"):
    print(tenant(name)(cache.get_or_set)("page", name))
"""
WITHOUT_DATABASE = """
import pytest
from django.core.cache import cache
from django.core.management import call_command
from django.db import connection
from django.test import SimpleTestCase
from raylite.django.tenants import *

class Closing(SimpleTestCase):
    def test_real_tenants_are_refused(self):
        for attempt in (
            lambda: delete_tenant("acme"),
            lambda: create_tenant("globex"),
            list_tenants,
            lambda: call_command("migrate_tenants"),
            lambda: call_command("with_tenant", "acme", "check"),
            lambda: self.client.get("/notes", headers={"host": "acme.localhost"}),
            tenant("acme")(connection.get_connection_params),
        ):
            with pytest.raises(NoTenant, match="real tenants"):
                attempt()
        assert tenant("acme")(cache.get_or_set)("key", 1) == 1
"""


@pytest.mark.parametrize(
    "system_settings", [{"transaction_idle_seconds": 600}]
)  # keepalives would be counted
def test_tenants_stay_apart(django_project):
    django_project.configure(WITH_ADMIN)
    shutil.copy(Path(__file__).with_name("django_cases.py"), django_project.folder)
    raylite.create_database("tenant-acme")
    assert "Ran 33 tests" in django_project.manage("test", "django_cases").stderr
    assert raylite.list_databases() == ["tenant-acme"]


@pytest.mark.slow
def test_instances_and_querysets_remember_their_tenant(django_project):
    django_project.configure(WITH_ADMIN + 'INSTALLED_APPS += ["shop"]')
    (django_project.folder / "shop").mkdir()
    (django_project.folder / "shop/models.py").write_text(SHOP)
    shutil.copy(Path(__file__).with_name("django_orm_cases.py"), django_project.folder)
    assert "Ran 11 tests" in django_project.manage("test", "django_orm_cases").stderr


@pytest.mark.slow
def test_server_separates_the_default_cache_and_does_not_load_with_a_shared_one(django_project):
    django_project.env["DJANGO_SETTINGS_MODULE"] = "notes.settings"
    django_project.configure("del CACHES")
    assert django_project.run(sys.executable, "-c", SERVER).stdout == "acme\nglobex\n"
    django_project.configure(
        'CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}'
    )
    assert "KEY_FUNCTION" in django_project.run(sys.executable, "-c", SERVER, status=1).stderr


@pytest.mark.parametrize(
    ("first", "count"),
    [(0, 15), pytest.param(15, 60, marks=pytest.mark.slow), pytest.param(75, 300, marks=pytest.mark.release)],
)
@pytest.mark.timeout(600)
def test_rows_land_in_the_tenant_that_the_code_names(django_project, first, count):
    script = shutil.copy(Path(__file__).with_name("django_nesting.py"), django_project.folder)
    django_project.env["DJANGO_SETTINGS_MODULE"] = "notes.settings"
    done = django_project.run(sys.executable, script, str(first), str(count))
    assert ("'rows'" in done.stdout, done.stderr) == (True, "")


def test_test_without_a_database_reaches_no_real_tenant(django_project):
    (django_project.folder / "test_closing.py").write_text(WITHOUT_DATABASE)
    raylite.create_database("template-tenant")
    raylite.create_database("tenant-acme")
    assert "Ran 1 test" in django_project.manage("test", "test_closing").stderr
    assert raylite.list_databases() == ["template-tenant", "tenant-acme"]


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["tenant-*", "tenant-a*", "ten*"])
def test_tests_refuse_a_pattern_that_overlaps_the_real_one(django_project, pattern):
    django_project.configure(f'DATABASES["default"]["TEST"] = {{"NAME": {pattern!r}}}')
    raylite.create_database("tenant-acme")
    assert "overlap" in django_project.manage("test", "--noinput", status=1).stderr
    assert raylite.list_databases() == ["tenant-acme"]


@pytest.mark.release
def test_commands(django_project):
    manage = django_project.manage
    assert "Run `manage.py migrate`" in manage("create_tenant", "acme", status=1).stderr
    assert manage("showmigrations", status=1).stderr.endswith("Run `manage.py migrate` first.\n")
    manage("migrate")
    assert "[X]" in manage("showmigrations").stdout
    manage("check", "--database=default")
    assert manage("makemigrations", "--check").stderr == ""
    manage("with_tenant", "_template", "dbshell", input="INSERT INTO notes_note VALUES (1, 'welcome');")
    manage("create_tenant", "acme", "globex")
    assert "welcome" in manage("with_tenant", "acme", "dumpdata", "--indent", "1").stdout
    assert "No tenant is selected" in manage("dumpdata", status=1).stderr
    assert "no database" in manage("with_tenant", "nobody", "dumpdata", status=1).stderr
    assert django_project.migrate("--tenants=g*")["applied"] == {"tenant-globex": []}
    for options in (["--keepdb"], ["--keepdb"], ["--parallel=2", "--noinput"]):
        assert "Ran 2 tests" in manage("test", *options).stderr
    assert raylite.list_databases() == ["template-tenant", "tenant-acme", "tenant-globex"]
