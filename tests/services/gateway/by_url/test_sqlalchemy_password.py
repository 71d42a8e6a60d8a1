"""A token as the password of a SQLAlchemy URL."""

import asyncio
import logging
import traceback

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from tests.support.http_server import new_token

pytestmark = pytest.mark.slow


def address(url, login, driver="http"):
    return url.replace("http://", f"raylite+{driver}://{login}@")


def test_password_is_the_token_of_its_engine_only(url, direct, tokens, monkeypatch, caplog):
    monkeypatch.setenv("RAYLITE_TOKEN", tokens["admin"])
    caplog.set_level(logging.DEBUG, "sqlalchemy")
    caplog.set_level(logging.DEBUG, "raylite")
    writer = sa.create_engine(address(url, f"anyone:{tokens['write']}"))
    reader = sa.create_engine(address(url, f":{tokens['read']}") + "?timeout=20")
    with writer.begin() as connection:
        connection.exec_driver_sql("INSERT INTO t (v) VALUES (1)")
    with reader.connect() as connection:
        assert connection.exec_driver_sql("SELECT v FROM t").all() == [(1,)]
        with pytest.raises(sa.exc.DBAPIError) as raised:
            connection.exec_driver_sql("DELETE FROM t")
        shown = repr((reader, reader.url, connection, connection.connection.dbapi_connection, raised.value))
    writer.dispose()
    reader.dispose()
    assert "SELECT v FROM t" in caplog.text
    assert tokens["read"] not in shown + caplog.text
    assert direct.execute("SELECT v FROM t").rows == [(1,)]


def test_async_engine_takes_the_password(url, tokens):
    async def read():
        engine = create_async_engine(address(url, f":{tokens['read']}", "aiohttp"))
        async with engine.connect() as connection:
            count = await connection.scalar(sa.text("SELECT count(*) FROM t"))
        await engine.dispose()
        return count

    assert asyncio.run(read()) == 0


def test_no_error_shows_the_token(url, direct):
    token = new_token(direct.name, "read", direct.name)
    for wrong in (
        address(url + "-other", f":{token}"),
        address(url + "/more", f":{token}"),
        address(url, f":{token}") + "?colour=red",
        address(url, f":x@{token}"),
        address(url, token),
        url.replace("http", "raylite+http") + f"?token={token}",
        f"raylite://:{token}@/{direct.name}",
    ):
        with pytest.raises(sa.exc.SQLAlchemyError) as raised:
            sa.create_engine(wrong).connect()
        assert token not in "".join(traceback.format_exception(raised.value))
