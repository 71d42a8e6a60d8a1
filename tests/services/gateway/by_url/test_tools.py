"""The command line, migrations, SQLAlchemy and MCP, with a URL."""

import asyncio
import json
import os
import subprocess
import sys

import pytest
from mcp import Client, StdioServerParameters
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from tests.support.http_server import unassigned_port
from tests.support.local_cli import cli

import raylite
from raylite import migrations
from raylite.integrations.mcp.server import MAX_ROWS, build_server
from raylite.router.query.router import Router
from raylite.sqlalchemy import get_bookmark

RAYLITE = [sys.executable, "-m", "raylite.cli.main"]


@pytest.fixture(autouse=True)
def admin(monkeypatch, tokens):
    monkeypatch.setenv("RAYLITE_TOKEN", tokens["admin"])


@pytest.mark.slow
def test_commands_take_the_url_in_each_form(url, gateway, direct, monkeypatch, tmp_path):
    insert = "INSERT INTO t (v) VALUES ('http://x')"
    for command in ("execute", "shell"):
        for target in (
            ["--url", url],
            [url],
            [direct.name, "--url", url],
            [direct.name, "--url", gateway[0]],
        ):
            cli(command, *target, insert)
    monkeypatch.setenv("RAYLITE_URL", url)
    cli("export", "--output", tmp_path / "t.sql")
    cli("import", "copy", "--url", gateway[0], "--file", tmp_path / "t.sql")
    shown = cli("shell", ".databases", ".open copy", "SELECT count(*) FROM t", "--mode", "csv").stdout.split()
    assert ("copy" in shown, shown[-1]) == (True, "8")
    (tmp_path / "file.sql").write_text(f"{insert} RETURNING id, x'41'")
    assert (
        cli("execute", "--file", tmp_path / "file.sql", "--mode", "csv").stdout.split()[-1].startswith("9,")
    )
    assert "names another database" in cli("execute", "copy", insert, status=2).stderr
    monkeypatch.setenv("RAYLITE_TOKEN", "wrong")
    assert "denied access" in cli("execute", insert, status=1).stderr
    cli("execute", "copy", insert, "--data", tmp_path)  # it overrides RAYLITE_URL


@pytest.mark.slow
def test_misspelled_name_gets_a_suggestion(gateway):
    raylite.connect(f"{gateway[0]}/db/invoices", create=True)
    assert "Did you mean 'invoices'?" in cli("shell", "invocies", "--url", gateway[0], status=3).stderr


@pytest.mark.slow
def test_file_is_the_only_argument_if_the_url_has_the_name(url, direct, tmp_path):
    direct.execute("INSERT INTO t (v) VALUES ('a')")
    cli("export", "--url", url, tmp_path / "u.csv", "--table", "t")
    cli("import", "--url", url, tmp_path / "u.csv")
    assert direct.prepare("SELECT v FROM u").first("v") == "a"


@pytest.mark.slow
def test_migrations(gateway, tmp_path):
    first, second = (raylite.connect(f"{gateway[0]}/db/tenant-{one}", create=True) for one in "ab")
    (tmp_path / "1_a.sql").write_text("CREATE TABLE a (x);")
    assert "1_a.sql" in cli("migrations", "apply", "--url", first.url, "--folder", tmp_path).stdout
    assert [migrations.pending(one, tmp_path) for one in (first, second)] == [[], ["1_a.sql"]]
    cli("migrations", "apply", "--pattern", "tenant-?", "--url", gateway[0], "--folder", tmp_path)
    (tmp_path / "2_b.sql").write_text("INSERT INTO a VALUES (1);")
    assert migrations.apply(second, tmp_path) == ["2_b.sql"]
    (tmp_path / "3_c.sql").write_text("INSERT INTO a VALUES (2); nonsense")
    with pytest.raises(raylite.PartlyApplied, match=r"stay applied: 2_b\.sql"):
        migrations.apply(first, tmp_path)
    (tmp_path / "1_a.sql").write_text("CREATE TABLE a (y);")
    with pytest.warns(RuntimeWarning, match="has changed"):
        assert (migrations.pending(first, tmp_path), first.execute("SELECT * FROM a").rows) == (
            ["3_c.sql"],
            [(1,)],
        )


def test_sqlalchemy_carries_a_bookmark_between_engines(url, monkeypatch):
    writer, reader = (create_engine(f"raylite+{url}?consistency=first-unconstrained") for _ in range(2))
    with Session(writer) as session, session.begin():
        session.execute(text("INSERT INTO t (id) VALUES (1)"))
    bookmark, sent, forward = get_bookmark(session), [], Router.forward_query
    monkeypatch.setattr(Router, "forward_query", lambda *given: sent.append(given[1]) or forward(*given))
    for cookie, at_primary in (
        (bookmark, False),
        ("f" + bookmark[1:], True),
        ("nonsense", True),
        (None, False),
    ):
        with Session(reader.execution_options(bookmark=cookie)) as session:
            assert session.scalar(text("SELECT id FROM t")) == 1
        assert (sent[-1].bookmark, sent[-1].primary, get_bookmark(reader)) == (bookmark, at_primary, bookmark)

    async def read():
        engine = create_async_engine(f"raylite+aio{url}")
        async with engine.execution_options(bookmark=bookmark).connect() as connection:
            found = await connection.scalar(text("SELECT id FROM t"))
        await engine.dispose()
        return found, get_bookmark(connection)

    assert asyncio.run(read()) == (1, bookmark)


async def call(client, tool, **arguments):
    result = await client.call_tool(tool, arguments)
    return result.content[0].text if result.is_error else result.structured_content


@pytest.mark.slow
def test_mcp_command_is_read_only_even_with_an_admin_token(url, direct):
    direct.executemany("INSERT INTO t (v) VALUES (?)", [(b"\xff",)] * (MAX_ROWS + 1))

    async def main():
        command = StdioServerParameters(
            command=RAYLITE[0], args=[*RAYLITE[1:], "mcp", url], env=dict(os.environ)
        )
        async with Client(command) as client:
            assert [one.name for one in (await client.list_tools()).tools] == [
                "list_databases",
                "get_schema",
                "query",
            ]
            assert (await call(client, "list_databases"))["databases"] == [direct.name]
            assert "CREATE TABLE t" in (await call(client, "get_schema", database=direct.name))["rows"][0][2]
            for sql in ("DELETE FROM t", "PRAGMA user_version = 1"):
                assert "read-only" in await call(client, "query", database=direct.name, sql=sql)
            found = await call(
                client, "query", database=direct.name, sql="SELECT v FROM t WHERE id > ?", params=[0]
            )
            assert (found["rows"][0], found["omitted_rows"]) == ([{"blob_bytes": 1, "hex_prefix": "ff"}], 1)

    asyncio.run(main())


@pytest.mark.parametrize("may_write", [False, True])
def test_mcp_writes_only_where_it_is_told(direct, url, may_write):
    raylite.connect("hidden", create=True)
    insert, fork = "INSERT INTO t (v) VALUES (1); INSERT INTO t (v) VALUES (2)", f"fork-{direct.name}"

    async def main():
        async with Client(build_server("db-*", may_fork=True, may_write=may_write)) as client:
            assert "no database" in await call(client, "get_schema", database="hidden")
            assert "not a valid name" in await call(client, "get_schema", database=url)
            assert "already exists" in await call(
                client, "fork_database", database=direct.name, name=direct.name
            )
            await call(client, "fork_database", database=direct.name, name=fork)
            assert (await call(client, "execute", database=fork, sql=insert))["changes"] == 2
            await call(client, "execute", database=direct.name, sql=insert)

    asyncio.run(main())
    assert len(direct.execute("SELECT * FROM t").rows) == 2 * may_write


@pytest.mark.slow
def test_local_gateway_keeps_its_data_and_needs_its_token(tmp_path):
    port = unassigned_port()
    command = [
        *RAYLITE,
        "serve",
        "--local",
        "--json",
        "--database",
        "shop",
        "--data",
        tmp_path,
        "--port",
        str(port),
    ]
    for rows, given in enumerate(("", "chosen"), 1):
        environment = {**os.environ, "RAYLITE_TOKEN": given}
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as server:
            try:
                printed = ""
                while not printed.endswith("}\n") and (line := server.stdout.readline()):
                    printed += line
                facts = json.loads(printed)
                db = raylite.connect(f"{facts['serving'][0]}/db/shop", token=given or facts["token"])
                db.exec("CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (1)")
                assert len(db.execute("SELECT * FROM t").rows) == rows
                with pytest.raises(raylite.Unauthorized):
                    raylite.connect(db.url, token="")
            finally:
                server.terminate()
        assert server.returncode == 0
