import shutil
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
"""


@pytest.mark.parametrize(
    "system_settings", [{"transaction_idle_seconds": 600}]
)  # keepalives would be counted
def test_tenants_stay_apart(django_project):
    django_project.configure(WITH_ADMIN)
    shutil.copy(Path(__file__).with_name("django_cases.py"), django_project.folder)
    raylite.create_database("tenant-acme")
    assert "Ran 12 tests" in django_project.manage("test", "django_cases").stderr
    assert raylite.list_databases() == ["tenant-acme"]


@pytest.mark.release
def test_commands(django_project):
    manage = django_project.manage
    assert "Run `manage.py migrate`" in manage("create_tenant", "acme", status=1).stderr
    manage("migrate")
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
