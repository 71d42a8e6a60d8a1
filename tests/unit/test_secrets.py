"""A record that holds a secret does not show it, even in rich's tracebacks."""

import pytest
from rich.pretty import pretty_repr

from raylite.actors.cluster.system import ClusterFile
from raylite.protocol.system import Settings, SystemRecord
from raylite.router.remote.websocket.wire import Destination


@pytest.mark.parametrize(
    "record",
    [
        ClusterFile("127.0.0.1:1", "hidden", ()),
        SystemRecord(1, "system", "registry", "hidden"),
        Settings("system", "/data", b"hidden", None),
        Destination("http://127.0.0.1:1", "hidden"),
    ],
)
def test_repr_has_no_secret(record):
    assert "hidden" not in repr(record) + pretty_repr(record)
