"""TLS with Ray's own certificates, on both loops."""

from __future__ import annotations

import asyncio
import ssl
import subprocess
from functools import partial
from pathlib import Path

import pytest
from tests.support.waiting import until
from tests.unit.certificates import certified
from tests.unit.stream_world import DIALLER, LARGE, LISTENER, LOOPS, Run, run_on

from raylite.protocol.errors import Unreachable
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection
from raylite.runtime.stream.handshake import tls_from_environment
from raylite.runtime.stream.server import Server, connect


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Run:
    return partial(run_on, request.param)


def echo(_connection: Connection, message: WireMessage) -> WireMessage:
    return message


def test_messages_of_any_size_travel_over_tls(run: Run, tmp_path: Path) -> None:
    tls = certified(tmp_path, "cluster", "127.0.0.1")

    async def body() -> None:
        server = await Server.start(LISTENER, echo, "127.0.0.1", tls=tls)
        connection = await connect(DIALLER, server.endpoint, echo, tls=tls)
        assert await asyncio.gather(*(connection.call(LARGE) for _ in range(5))) == [LARGE] * 5
        await connection.stop()
        await server.stop()

    run(body)


@pytest.mark.slow
def test_no_or_another_clusters_certificate_or_address_is_refused(run: Run, tmp_path: Path) -> None:
    tls = certified(tmp_path, "cluster", "127.0.0.1")
    foreign = certified(tmp_path, "foreign", "127.0.0.1")
    elsewhere = certified(tmp_path, "elsewhere", "127.0.0.2")
    trusting = certified(tmp_path, "trusting", "127.0.0.1")
    trusting.client.load_verify_locations(tmp_path / "cluster.pem")

    async def body() -> None:
        for served, dialled in (
            (tls, foreign),  # the dialler does not trust the listener
            (tls, trusting),  # the listener does not trust the dialler
            (tls, None),
            (None, tls),
            (elsewhere, elsewhere),  # the certificate is for another address
        ):
            server = await Server.start(LISTENER, echo, "127.0.0.1", tls=served)
            with pytest.raises(Unreachable):
                await connect(DIALLER, server.endpoint, echo, tls=dialled, seconds=1.0)
            assert not server.connections
            await server.stop()
        # asyncio's own task of a handshake that failed ends a moment later.
        await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})

    run(body)


def test_tls_is_off_unless_ray_uses_it() -> None:
    assert tls_from_environment({}) is None
    assert tls_from_environment({"RAY_USE_TLS": "0"}) is None
    with pytest.raises(KeyError, match="RAY_TLS"):
        tls_from_environment({"RAY_USE_TLS": "1"})


def test_authority_without_key_usage_is_accepted_under_strict_defaults(tmp_path, monkeypatch):
    """Python 3.13 verifies strictly by default. Ray's guide makes its CA with a plain `openssl req -x509`."""
    create = ssl.create_default_context

    def strict(*args, **options):
        context = create(*args, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)
    key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
    (tmp_path / "names").write_text("subjectAltName=IP:127.0.0.1")
    for command in (
        f"req -x509 {key} -days 2 -subj /CN=ca -keyout ca.key -out ca.crt",
        f"req -new {key} -subj /CN=node -keyout node.key -out node.csr",
        "x509 -req -in node.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 2 -extfile names -out node.crt",
    ):
        subprocess.run(
            ["openssl", *command.split()], cwd=tmp_path, check=True, capture_output=True, timeout=30
        )
    files = {"SERVER_CERT": "node.crt", "SERVER_KEY": "node.key", "CA_CERT": "ca.crt"}
    tls = tls_from_environment(
        {"RAY_USE_TLS": "1"} | {f"RAY_TLS_{name}": str(tmp_path / file) for name, file in files.items()}
    )

    async def body():
        server = await Server.start(LISTENER, echo, "127.0.0.1", tls=tls)
        connection = await connect(DIALLER, server.endpoint, echo, tls=tls)
        assert await connection.call(LARGE) == LARGE
        await connection.stop()
        await server.stop()

    run_on("uvloop", body)
