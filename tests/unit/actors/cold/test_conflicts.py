"""A put counts only if the object exists, and a source is deleted only after its copy was read back."""

import hashlib
import socket
import struct
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from obstore.store import S3Store
from tests.support.cold_world import DATABASE, Log, MemoryStore

from raylite.actors.cold import names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.object_store import ObjectStore
from raylite.actors.cold.recovery import RecoveryStagingStore
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt, Unreachable
from raylite.runtime.platform import machine


class ScriptedS3(BaseHTTPRequestHandler):
    def answer(self):
        body = self.rfile.read(int(self.headers["content-length"] or 0))
        self.server.requests.append(self.command)
        if (status := self.server.statuses.pop(0)) == "reset":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()
            return
        self.send_response(status)
        self.send_header("content-length", "0")
        self.send_header("etag", hashlib.md5(body).hexdigest())
        self.send_header("last-modified", self.date_time_string())
        self.end_headers()

    do_PUT = do_HEAD = answer

    def log_message(self, *_):
        pass


@pytest.fixture
def s3(monkeypatch):
    monkeypatch.setattr(type(machine.current_machine), "sleep", lambda *_: None)
    with ThreadingHTTPServer(("127.0.0.1", 0), ScriptedS3) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        backend = S3Store(
            "bucket",
            endpoint=f"http://127.0.0.1:{server.server_port}",
            region="us-east-1",
            access_key_id="dummy",
            secret_access_key="dummy",
            client_options={"allow_http": True},
        )
        server.requests, server.store = [], ObjectStore("s3://bucket", backend)
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    ("statuses", "requests"),
    [
        ([409, 404, 200], ["PUT", "HEAD", "PUT"]),
        ([409, 200], ["PUT", "HEAD"]),
        ([412], ["PUT"]),
        (["reset", 200], ["PUT", "PUT"]),
    ],
)
def test_put_returns_once_the_object_exists(s3, statuses, requests):
    s3.statuses = list(statuses)
    s3.store.put("name", b"data")
    assert s3.requests == requests


def test_put_fails_after_repeated_conflicts(s3):
    s3.statuses = [409, 404] * limits.OBJECT_PUT_CONFLICT_MAX_ATTEMPTS
    with pytest.raises(Unreachable, match="conflicted"):
        s3.store.put("name", b"data")
    assert not s3.statuses


def test_put_is_not_repeated_after_its_deadline(s3, monkeypatch):
    monkeypatch.setattr(machine, "boottime", lambda: 3600.0 * len(s3.requests))
    s3.statuses = ["reset", 200]
    with pytest.raises(Unreachable):
        s3.store.put("name", b"data")
    assert s3.requests == ["PUT"]


@pytest.fixture
def rescued(tmp_path):
    """Yield a store with one rescued segment, and the name of that segment in the log."""
    store = MemoryStore()
    archive = Archive(RecoveryStagingStore(store, DATABASE), DATABASE)
    archive.upload_empty_database_snapshot()
    with Log(tmp_path / "log") as log:
        log.begin()
        log.grow(2, 100)
        yield store, archive.upload_segment(log.start, log.chunks(0, len(log.entries)))


def test_rescued_segment_is_kept_if_its_copy_is_missing(rescued):
    store, _ = rescued
    store.put = lambda name, data: None
    with pytest.raises(Corrupt):
        RecoveryStagingStore(store, DATABASE).publish_staged_segments()
    assert store.list(names.recovery_staging_folder(DATABASE))


def test_rescued_segment_replaces_a_corrupt_object_of_the_same_name(rescued):
    store, segment = rescued
    store.put(str(segment), b"damaged")
    RecoveryStagingStore(store, DATABASE).publish_staged_segments()
    assert Archive(store, DATABASE).read_state().newest_restore_point.bookmark == segment.last_position
