"""Each way to create a database passes on the registry's warning about its followers."""

import warnings
from unittest import mock

import msgspec
import pytest
from tests.support.http_server import call
from tests.support.registry import intercept

import raylite
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.runtime.ports.registry import GetLocation

WARNING = "One region holds the quorum."


@pytest.mark.parametrize("regions", [("local",), ("local", "weur")], ids=len)
def test_creator_asks_for_the_warning_only_in_a_cluster_of_several_regions(gateway, monkeypatch, regions):
    base, token, count = gateway[0], gateway[1]["admin"], len(regions)

    async def with_warning(perform, operation):
        entry, status = await perform(operation)
        return entry, msgspec.structs.replace(status, warning=WARNING)

    intercept(monkeypatch, GetLocation, with_warning)
    monkeypatch.setattr(FollowerNodeMonitor, "regions", mock.AsyncMock(return_value=regions))
    with warnings.catch_warnings(record=True, action="always") as caught:
        raylite.connect(f"by-name-{count}", create=True)
        raylite.connect(f"{base}/db/by-url-{count}", token=token, create=True).close()
    _, body = call(f"{base}/client/v4/accounts/a/d1/database", token, {"name": f"by-rest-{count}"})
    found = [str(one.message) for one in caught] + [body["result"].get("warning")]
    assert found.count(WARNING) == (3 if count > 1 else 0)
