"""Django with `raylite.django`, in a process of its own: its settings are a process's."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import builtins
import datetime
import sys
import warnings

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command

import raylite

settings.configure(
    DATABASES={"default": {"ENGINE": "raylite.django", "NAME": "shop", "OPTIONS": {"timeout": 20}}},
    INSTALLED_APPS=[
        "django.contrib.admin", "django.contrib.auth", "django.contrib.contenttypes", "django.contrib.messages",
        "django.contrib.sessions",
    ],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    TEMPLATES=[{
        "BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True,
        "OPTIONS": {"context_processors": [
            "django.contrib.auth.context_processors.auth", "django.contrib.messages.context_processors.messages",
            "django.template.context_processors.request",
        ]},
    }],
    ALLOWED_HOSTS=["testserver"], ROOT_URLCONF="__main__", SECRET_KEY="x" * 50, STATIC_URL="/static/",
    USE_TZ=True, TIME_ZONE="Europe/Berlin", DEBUG=True,
)
raylite.local()
raylite.connect("shop", create=True)
django.setup()

from django.contrib import admin
from django.contrib.auth.models import Group, User
from django.db import IntegrityError, connection, transaction
from django.db.models import Count, StdDev
from django.db.models.functions import ExtractHour, TruncDay
from django.test import Client
from django.urls import path

urlpatterns = [path("admin/", admin.site.urls)]
call_command("migrate", verbosity=0)
ada = User.objects.create_superuser("Ada", password="secret")

client = Client()
assert client.login(username="Ada", password="secret")
made = client.post("/admin/auth/group/add/", {"name": "Editors"}, follow=True)
assert made.status_code == 200 and b"was added successfully" in made.content, made.content
assert client.get("/admin/auth/user/?q=ad").status_code == 200

with transaction.atomic():
    Group.objects.create(name="writers")
    try:
        with transaction.atomic():
            Group.objects.create(name="readers")
            Group.objects.create(name="writers")
    except IntegrityError:
        pass
assert sorted(Group.objects.values_list("name", flat=True)) == ["Editors", "writers"]

with warnings.catch_warnings(action="error"), transaction.atomic():
    Group.objects.create(name="discarded")
    connection.close()
assert not Group.objects.filter(name="discarded").exists()

assert Group.objects.filter(name__iregex="^ED").count() == 1, "SQLite's own function"
assert Group.objects.filter(name__regex="^ed").count() == 0
late = datetime.datetime(2026, 7, 1, 22, 30, tzinfo=datetime.UTC)
User.objects.filter(id=ada.id).update(date_joined=late)
day, hour = User.objects.values_list(TruncDay("date_joined"), ExtractHour("date_joined")).get()
assert (day.day, hour) == (2, 0), "of that zone, by Django's own functions at the database"
assert Group.objects.aggregate(StdDev("id"), Count("id"))["id__count"] == 2
assert Group.objects.filter(id=0).aggregate(one=StdDev("id"))["one"] is None
assert "22:30" in str(User.objects.filter(date_joined=late).query)

raylite.connect("test_shop", create=True).exec("CREATE TABLE kept (a)")
builtins.input = lambda question: "no"
try:
    connection.creation._create_test_db(0, autoclobber=False)
except SystemExit:
    raylite.connect("test_shop").prepare("SELECT a FROM kept").all()
else:
    sys.exit("a database was deleted that somebody else may need")
connection.creation._create_test_db(0, autoclobber=True)
assert not raylite.connect("test_shop").prepare("SELECT name FROM sqlite_schema").all().results

assert connection.is_usable()
raylite.delete_database("shop")
raylite.connect("shop", create=True)
assert not connection.is_usable(), "it is of a database that is not there any more"

connection.close()
settings.DATABASES["default"]["OPTIONS"]["file"] = "x"
try:
    connection.ensure_connection()
except ImproperlyConfigured as error:
    assert "unsupported keys: file." in str(error), error
else:
    sys.exit("an unknown option was taken")
print("done")
"""


@pytest.mark.slow
def test_migrations_admin_transactions_and_functions(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", program],
        capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert done.stdout.strip().endswith("done"), done.stdout + done.stderr
