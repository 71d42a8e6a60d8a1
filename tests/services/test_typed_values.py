"""Times and regions that users type are understood or refused, never misread."""

import json
from datetime import UTC, datetime, timedelta, timezone

import pytest
from tests.services.d1_client import served
from tests.services.local_cli import cli, refusal

import raylite
from raylite.policies.errors import DatabaseNotFound, ParameterError


@pytest.fixture(scope="module")
def shop():
    with raylite.local():
        database = raylite.connect("shop", create=True)
        database.exec("CREATE TABLE t(a); INSERT INTO t VALUES (1)")
        yield database


def soon():
    return datetime.now(UTC).replace(tzinfo=None) + timedelta(minutes=10)


def test_future_times_are_refused(shop):
    for moment in (soon(), str(soon()), "2162-01-01T00:00:00Z", "202612250348"):
        for operation in (shop.at, shop.restore, lambda moment: shop.fork("copy", moment)):
            with pytest.raises(ParameterError, match=r"in the future.*without a zone is read as UTC"):
                operation(moment)
    with pytest.raises(DatabaseNotFound):
        raylite.connect("copy")


@pytest.mark.parametrize(
    "command",
    [
        "time-travel info shop --timestamp",
        "time-travel restore shop --timestamp",
        "fork shop copy --timestamp",
        "execute shop --command VALUES(1) --at",
    ],
)
def test_commands_refuse_future_times(shop, command):
    assert "in the future" in refusal(*command.split(), soon())


def test_http_refuses_future_times(tmp_path):
    async def case(client):
        for method, action in (("GET", "bookmark"), ("POST", "restore")):
            url = f"/client/v4/accounts/a/d1/database/shop/time_travel/{action}"
            response = await client.send(method, f"{url}?timestamp={soon().isoformat()}")
            assert response.status == 400
            assert "in the future" in response.content["errors"][0]["message"]

    served(tmp_path, case)


def test_time_from_a_slightly_fast_clock_is_accepted_and_shown_in_utc(shop):
    now = datetime.now(UTC) + timedelta(seconds=2)
    tokyo = now.astimezone(timezone(timedelta(hours=9)))
    result = cli("execute", "shop", "--command", "SELECT a FROM t", "--at", tokyo, "--json")
    assert json.loads(result.stdout)[0]["results"] == [{"a": 1}]
    assert f"{now:%FT%T}" in result.stderr
