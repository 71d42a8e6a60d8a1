"""A client refuses a gateway of an earlier release before it changes anything there."""

import pytest

import raylite
from raylite.gateway import hosted
from raylite.gateway.hrana import forwarding
from raylite.protocol.versions import PROTOCOL
from raylite.router.remote import gateway as gateway_client


@pytest.fixture
def announce(monkeypatch, tokens):
    monkeypatch.setenv("RAYLITE_TOKEN", tokens["admin"])
    monkeypatch.setattr(gateway_client, "_accepted_urls", set())

    def announce(protocol):
        for module in (forwarding, hosted):
            monkeypatch.setattr(module, "PROTOCOL", protocol)

    return announce


@pytest.mark.parametrize(
    "use",
    [
        raylite.connect,
        raylite.delete_database,
        lambda url: raylite.connect(f"{url}-new", create=True),
        lambda url: raylite.create_database(f"{url}-new"),
    ],
)
def test_earlier_gateway_is_refused(direct, url, announce, use):
    announce(PROTOCOL - 1)
    with pytest.raises(raylite.UnsupportedVersion, match="Upgrade the gateway's system first"):
        use(url)
    names = raylite.list_databases(f"{direct.name}*")
    assert (direct.name in names, f"{direct.name}-new" in names) == (True, False)


def test_later_gateway_is_accepted(url, announce):
    announce(PROTOCOL + 1)
    assert raylite.list_databases(url)
    assert raylite.connect(url).execute("SELECT 1").rows == [(1,)]
