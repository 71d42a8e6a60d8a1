"""Cold storage and backups on real servers on loopback: Azurite, MinIO and SeaweedFS."""

import base64
import hmac
import http.client
import os
import subprocess
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlencode

import pytest
from benchmarks.s3 import seaweedfs
from botocore.session import Session
from tests.releases.stored import rows_of
from tests.support import cold_world, store_contract
from tests.support.free_ports import free_port
from tests.support.local_cli import cli
from tests.support.mock_bucket import set_dummy_credentials

import raylite
from raylite.actors.cluster import ray_calls
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.listing import iterate_objects
from raylite.actors.startup.data_directory import DataDirectory
from raylite.client.process import process
from raylite.protocol.errors import NotAllowed, Unreachable
from raylite.runtime.platform.cold_requests import REQUEST_COUNTS


def request(port, method, path, body=None, headers=None):
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=20)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.getheaders(), response.read()


@contextmanager
def running(command, folder, variables, is_ready):
    with subprocess.Popen(command, cwd=folder, env=os.environ | variables) as server:
        try:
            deadline = time.monotonic() + 90
            while True:
                with suppress(OSError):
                    if is_ready():
                        break
                assert server.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.2)
            yield
        finally:
            server.kill()


def container_sas(permissions):
    """Return a shared access signature for the container. Azurite fails a batch that has one for the account."""
    fields = {"sp": permissions, "sr": "c", "se": "2099-01-01T00:00:00Z", "sv": "2019-12-12"}
    return sign(fields, "{sp}\n\n{se}\n/blob/dummy/raylite\n\n\n\n{sv}\n{sr}\n\n\n\n\n\n")


def account_sas(permissions):
    fields = {"sp": permissions, "ss": "b", "srt": "sco", "se": "2099-01-01T00:00:00Z", "sv": "2019-12-12"}
    return sign(fields, "dummy\n{sp}\n{ss}\n{srt}\n\n{se}\n\n\n{sv}\n")


def sign(fields, template):
    signed = template.format(**fields)
    return urlencode(fields | {"sig": base64.b64encode(hmac.digest(b"dummy", signed.encode(), "sha256"))})


@contextmanager
def azurite(folder):
    port, container = free_port(), f"/dummy/raylite?restype=container&{account_sas('cw')}"
    command = f"azurite-blob --blobHost 127.0.0.1 --blobPort {port} --silent --disableTelemetry"
    variables = {"AZURITE_ACCOUNTS": "dummy:ZHVtbXk="}
    with running(command.split(), folder, variables, lambda: request(port, "PUT", container)[0] == 201):
        yield port


@contextmanager
def minio(folder):
    """Run MinIO with a bucket that has Object Lock."""
    port = free_port()
    command = ["minio", "server", "--quiet", f"--address=127.0.0.1:{port}", "--certs-dir=certs", "data"]
    variables = dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off")
    variables |= {"MINIO_ROOT_USER": "dummy", "MINIO_ROOT_PASSWORD": "dummy-secret"}
    with running(command, folder, variables, lambda: request(port, "GET", "/minio/health/cluster")[0] == 200):
        with closing(
            Session().create_client("s3", "us-east-1", endpoint_url=f"http://127.0.0.1:{port}")
        ) as client:
            client.create_bucket(Bucket="raylite", ObjectLockEnabledForBucket=True)
            lock = {
                "ObjectLockEnabled": "Enabled",
                "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}},
            }
            client.put_object_lock_configuration(Bucket="raylite", ObjectLockConfiguration=lock)
        yield port


@contextmanager
def weed(_folder):
    with seaweedfs() as s3:
        yield s3.direct_port


@pytest.fixture(scope="module", params=[azurite, minio, weed])
def server(request, tmp_path_factory):
    """Yield the scheme and the port of a running server."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        set_dummy_credentials(monkeypatch)
        with request.param(tmp_path_factory.mktemp("server")) as port:
            yield "az" if request.param is azurite else "s3", port


def new_url(scheme, port):
    return f"{scheme}://raylite/{uuid.uuid4()}?endpoint=http://127.0.0.1:{port}" + "/dummy" * (scheme == "az")


@pytest.mark.parametrize(
    "check",
    [
        store_contract.check_writing_and_reading,
        store_contract.check_missing_objects,
        store_contract.check_listing,
        store_contract.check_clock,
        store_contract.check_concurrent_writes,
    ],
)
def test_store_contract(server, check):
    check(open_store(new_url(*server)))


def test_listing_of_several_pages(server):
    store, names = open_store(new_url(*server)), [f"a/{number:04}" for number in range(1010)]
    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(lambda name: store.put(name, b"x"), names))
    assert [one.name for one in iterate_objects(store, "a")] == names


def test_archive_ends_with_its_last_segment(server, tmp_path):
    archive = Archive(open_store(new_url(*server)), cold_world.DATABASE)
    archive.upload_empty_database_snapshot()
    with cold_world.Log(tmp_path) as log:
        log.begin()
        log.fill(100)
        cold_world.upload(archive, log, [len(log.entries)])
        assert archive.read_state().newest_restore_point.bookmark == log.end


@pytest.mark.parametrize("size_bytes", [100, 20 << 20])
def test_only_azure_needs_an_upload_read_back(server, size_bytes):
    store, before = open_store(new_url(*server)), REQUEST_COUNTS["GET"]
    store.put("a/one", os.urandom(size_bytes))
    assert REQUEST_COUNTS["GET"] - before == (server[0] == "az")


def test_upload_that_is_damaged_on_its_way_fails(server):
    scheme, port = server

    class DamagingProxy(BaseHTTPRequestHandler):
        def relay(self):
            sent = self.rfile.read(int(self.headers["Content-Length"] or 0)).replace(b"fragile", b"damaged")
            status, headers, body = request(port, self.command, self.path, sent or None, dict(self.headers))
            self.send_response_only(status)
            for name, value in headers:
                if name.lower() not in ("connection", "transfer-encoding"):
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay

    with ThreadingHTTPServer(("127.0.0.1", 0), DamagingProxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            store = open_store(new_url(scheme, proxy.server_port))
            with pytest.raises(Unreachable):
                store.put("a/one", b"fragile")
            assert store.put("a/one", b"sturdy")
        finally:
            proxy.shutdown()


def back_up_twice_and_extract(url, folder, monkeypatch):
    with raylite.local(folder / "data"):
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        shop = raylite.connect("shop", create=True)
        for sql in ("CREATE TABLE t (id)", "INSERT INTO t VALUES (1)"):
            shop.exec(sql)
            cli("backup", url, "--data", folder / "data", "--retention", "30")
        assert not shop.verify().problems
    cli("cold", "extract", url, "shop", folder / "shop")
    assert rows_of(path=folder / "shop") == [[1]]


def test_cold_storage_and_backup(server, tmp_path, monkeypatch):
    with raylite.local(tmp_path / "data"):
        pass
    cli("cold", "copy", tmp_path / "data/cold", cold := new_url(*server))
    DataDirectory(tmp_path / "data").set_cold_storage_address(cold)
    back_up_twice_and_extract(new_url(*server), tmp_path, monkeypatch)
    cli("cold", "extract", cold, "shop", tmp_path / "live")
    assert rows_of(path=tmp_path / "live") == [[1]]


@pytest.mark.parametrize("server", [azurite], indirect=True)
@pytest.mark.parametrize("permissions", ["rwl", "rcl"])
def test_backup_to_azure_without_permission_to_delete(server, permissions, tmp_path, monkeypatch):
    monkeypatch.delenv("AZURE_STORAGE_ACCOUNT_KEY")
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", container_sas(permissions))
    back_up_twice_and_extract(url := new_url(*server), tmp_path, monkeypatch)
    assert not open_store(url).put("system", b"other")
    with pytest.raises(NotAllowed):
        open_store(url).delete("system")
