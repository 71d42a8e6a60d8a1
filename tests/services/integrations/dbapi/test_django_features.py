"""The Django backend does not depend on the SQLite or the Python of the application's process."""

from __future__ import annotations

import subprocess
import sys

SETUP = """
import django
from django.conf import settings

settings.configure(DEBUG=True, DATABASES={"default": {"ENGINE": "raylite.django", "NAME": "shop"}})
django.setup()

from django.db import connection
"""

PRETEND = """
import sqlite3.dbapi2
import django.utils.version

sqlite3.dbapi2.sqlite_version_info = {sqlite}
django.utils.version.PY314 = {python_314}
"""

PRINT_FEATURES = """
for name in dir(connection.features):
    if not name.startswith("_") and isinstance(value := getattr(connection.features, name), bool | int):
        print(name, value)
print(connection.ops.force_group_by())
"""

USE_FEATURES = """
import raylite
from django.db import models

raylite.local()
raylite.connect("shop", create=True)

class Item(models.Model):
    name = models.TextField()

    class Meta:
        app_label = "shop"

with connection.schema_editor() as editor:
    editor.create_model(Item)
assert [one.id for one in Item.objects.bulk_create(Item(name=name) for name in "bca")] == [1, 2, 3]
if django.VERSION >= (6, 0):
    names = models.StringAgg("name", models.Value(""), order_by="-name")
    assert Item.objects.aggregate(names=names) == {"names": "cba"}
if django.VERSION >= (6, 1):
    assert Item.objects.values_list(models.functions.UUID7(), flat=True).first().version == 7
"""

LOG_QUERY = """
import gc

print(connection.ops.last_executed_query(None, "SELECT %s, %s", [1, "it's"]))
gc.collect()
"""

OLD_CLIENT = PRETEND.format(sqlite=(3, 31, 0), python_314=False)


def run(program: str, *options: str) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        [sys.executable, *options, "-c", program], capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
    return done


def test_features_are_the_same_with_an_old_and_a_new_client() -> None:
    new_client = PRETEND.format(sqlite=(3, 99, 0), python_314=sys.version_info >= (3, 14))
    old, new = (
        run(client + SETUP + PRINT_FEATURES).stdout.splitlines() for client in (OLD_CLIENT, new_client)
    )
    assert old == new
    assert "can_return_rows_from_bulk_insert True" in old


def test_old_client_uses_the_features_of_the_server() -> None:
    assert run(OLD_CLIENT + SETUP + USE_FEATURES + "print('done')").stdout == "done\n"


def test_logged_query_leaves_no_connection_open() -> None:
    done = run(SETUP + LOG_QUERY, "-W", "always::ResourceWarning")
    assert done.stdout == "SELECT 1, 'it''s'\n"
    assert "ResourceWarning" not in done.stderr
