"""A download stalls only if no bytes arrive, and an abandoned one stops."""

import asyncio
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest
from obstore.store import S3Store
from tests.support.cold_world import MemoryStore

from raylite.actors.cold import access, download, pools
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.download import Download
from raylite.actors.cold.object_store import PROGRESS_BYTES, ObjectStore
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.runtime.platform.executor import DaemonThreadPoolExecutor

PART = bytes(range(256)) * (PROGRESS_BYTES // 256)
PARTS = 25
STALL_SECONDS = 1.0


class SlowS3(BaseHTTPRequestHandler):
    """Sends an object in parts. It pauses after the first for as long as the server's `flows` is not set."""

    def do_GET(self):
        size = PARTS * len(PART)
        self.send_response(206)
        self.send_header("content-length", str(size))
        self.send_header("content-range", f"bytes 0-{size - 1}/{size}")
        self.send_header("etag", "1")
        self.send_header("last-modified", self.date_time_string())
        self.end_headers()
        try:
            for _ in range(PARTS):
                self.wfile.write(PART)
                self.server.flows.wait(30)
                time.sleep(STALL_SECONDS / 10)
        except ConnectionError:
            self.server.is_abandoned.set()

    def log_message(self, *_):
        pass


@pytest.fixture
def s3(monkeypatch):
    monkeypatch.setattr(limits, "DOWNLOAD_STALL_SECONDS", STALL_SECONDS)
    monkeypatch.setattr(download, "_CHECK_SECONDS", 0.05)
    with ThreadingHTTPServer(("127.0.0.1", 0), SlowS3) as server:
        server.flows, server.is_abandoned = threading.Event(), threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        backend = S3Store(
            "bucket",
            endpoint=f"http://127.0.0.1:{server.server_port}",
            region="us-east-1",
            access_key_id="dummy",
            secret_access_key="dummy",
            client_options={"allow_http": True},
        )
        monkeypatch.setattr(access, "connect_for_database", lambda *_: ObjectStore("s3://bucket", backend))
        yield server
        server.flows.set()
        server.shutdown()


def read_object(archive):
    return archive.store.read("object", 0, limits.MAX_COLD_OBJECT_BYTES)


def run(on_stall, job=read_object):
    return Download(SimpleNamespace(cold="s3://bucket"), "shop").run(job, on_stall)


def give_up(stall):
    raise stall


def test_slow_object_and_slow_disk_are_no_stall(s3):
    def job(archive):
        data = read_object(archive)
        time.sleep(1.5 * STALL_SECONDS)
        return data

    s3.flows.set()
    assert asyncio.run(run(give_up, job)) == PART * PARTS


def test_stalled_download_is_reported_and_continues(s3):
    reports = []

    def report(stall):
        reports.append(type(stall))
        s3.flows.set()

    assert asyncio.run(run(report)) == PART * PARTS
    assert reports == [Unreachable, type(None)]


def test_abandoned_download_stops_within_an_object(s3):
    with pytest.raises(Unreachable, match="no data has arrived"):
        asyncio.run(asyncio.wait_for(run(give_up), 10))
    s3.flows.set()
    assert s3.is_abandoned.wait(10)


@pytest.mark.parametrize("flows", [True, False])
def test_queued_download_stalls_only_behind_stalled_downloads(s3, monkeypatch, flows):
    async def main():
        first = asyncio.create_task(run(lambda _: None))
        await asyncio.sleep(0)
        (result,) = await asyncio.gather(run(give_up, lambda _: "ran"), return_exceptions=True)
        s3.flows.set()
        await first
        return result

    monkeypatch.setattr(pools, "_RESTORE_EXECUTOR", DaemonThreadPoolExecutor(1, "test"))
    if flows:
        s3.flows.set()
    assert isinstance(asyncio.run(main()), str if flows else Unreachable)


@pytest.mark.parametrize(("small_bytes", "pool"), [(PAGE_SIZE, "cold-small-restore"), (0, "cold-restore")])
def test_size_of_the_archive_chooses_the_pool(monkeypatch, small_bytes, pool):
    store = MemoryStore()
    Archive(store, "shop").upload_empty_database_snapshot()
    monkeypatch.setattr(access, "connect_for_database", lambda *_: store)
    monkeypatch.setattr(download, "SMALL_DOWNLOAD_BYTES", small_bytes)
    running = Download(SimpleNamespace(cold="memory"), "shop").inspect_and_run(
        lambda *_: threading.current_thread().name, give_up
    )
    assert asyncio.run(running).startswith(pool)
