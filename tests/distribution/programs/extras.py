"""Tests that run inside an environment with `raylite-client` and all its extras."""

import asyncio
import os
import re
import secrets
import subprocess
import urllib.request
from importlib.util import find_spec
from urllib.parse import urljoin

import pytest

import raylite


@pytest.fixture
def db():
    created = raylite.connect(f"{os.environ['GATEWAY']}/db/shop-{secrets.token_hex(4)}", create=True)
    created.exec("CREATE TABLE orders (item); INSERT INTO orders VALUES ('tea')")
    return created


def test_no_extra_brings_the_server():
    assert not any(map(find_spec, ("ray", "botocore")))


def test_sqlalchemy_and_pandas(db):
    import pandas as pd
    import sqlalchemy

    engine = sqlalchemy.create_engine(f"raylite+{db.url}")
    db.execute("SELECT * FROM orders").to_pandas().to_sql("copy", engine, index=False)
    assert pd.read_sql_table("copy", engine)["item"].tolist() == ["tea"]


def test_django(db):
    import django
    from django.conf import settings
    from django.core.management import call_command

    settings.configure(
        DATABASES={"default": {"ENGINE": "raylite.django", "NAME": db.url}},
        INSTALLED_APPS=["django.contrib.contenttypes"],
    )
    django.setup()
    call_command("migrate")
    assert db.execute("SELECT model FROM django_content_type").rows == [("contenttype",)]


@pytest.mark.parametrize("file", ["orders.csv", "orders.parquet"])
def test_files(db, tmp_path, file):
    db.export(tmp_path / file, tables=["orders"])
    db.load("copy", tmp_path / file)
    assert db.execute("SELECT item FROM copy").rows == [("tea",)]


def test_vectors(db):
    import numpy as np

    db.execute("UPDATE orders SET item = ?", [np.ones(16, np.float32)])
    assert db.create_vector_index("orders", "item").dimensions == 16


def test_mcp(db):
    from mcp import ClientSession, StdioServerParameters, stdio_client

    async def ask():
        server = StdioServerParameters(command="raylite", args=["mcp", "--url", db.url], env=dict(os.environ))
        async with stdio_client(server) as streams, ClientSession(*streams) as session:
            await session.initialize()
            return await session.call_tool("query", {"database": db.name, "sql": "SELECT * FROM orders"})

    assert "tea" in asyncio.run(ask()).content[0].text


def test_ui(db):
    command = ["raylite", "ui", "--port", "0", "--url", os.environ["GATEWAY"]]
    variables = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST")}
    browser = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
    )
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=variables) as server:
        try:
            earlier = ""  # such as the warnings of a new dependency
            while not (address := re.match(r"Open (\S+)", line := server.stderr.readline())):
                assert line, earlier
                earlier += line
            browser.open(address[1], timeout=120).close()
            with browser.open(urljoin(address[1], f"/database/{db.name}?tab=tables"), timeout=120) as page:
                assert b"List of tables" in page.read()  # only the page of an opened database has it
        finally:
            server.kill()
        assert "Traceback" not in earlier + server.stderr.read()
