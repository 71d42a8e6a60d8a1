"""The providers' denials, missing features and damaged uploads, on a mock."""

import pytest
from tests.support.mock_bucket import NOT_IMPLEMENTED, PROTECTIONS, mock_bucket

from raylite.actors.cold import object_store, probe
from raylite.actors.cold.folder_store import FolderStore, Fsyncer, open_store
from raylite.actors.cold.retention import advance_lagging_retention_clock
from raylite.protocol.errors import Corrupt, NotAllowed, Unreachable

DAY_SECONDS = 86_400
DENIED = (403, "AccessDenied", "Access Denied")


@pytest.mark.parametrize("kind", PROTECTIONS)
def test_protected_bucket_keeps_an_existing_object_and_denies_its_deletion(kind, monkeypatch):
    with mock_bucket(monkeypatch, *PROTECTIONS[kind]) as bucket:
        store = open_store(bucket.url)
        assert store.put("a/one", b"first")
        assert not store.put("a/one", b"second")
        with pytest.raises(
            NotAllowed,
            match="permissions" if bucket.protection[1].startswith(("Auth", "Ret")) else "lock expires",
        ):
            store.delete("a/one")
        assert store.read("a/one") == b"first"


@pytest.mark.parametrize("scheme", ["s3", "az", "gs"])
def test_denied_request_is_not_an_outage(scheme, monkeypatch):
    with mock_bucket(monkeypatch, scheme) as bucket:
        store = open_store(bucket.url)
        for methods, attempt in (
            (["PUT"], lambda: store.put("a/one", b"")),
            (["PUT", "HEAD"], lambda: store.put("a/one", b"")),
            (["DELETE", "POST"], lambda: store.delete("a/one")),
            (["GET"], lambda: store.list("a")),
        ):
            bucket.refusals = dict.fromkeys(methods, DENIED)
            with pytest.raises(NotAllowed, match="Access Denied"):
                attempt()


def test_deletion_that_fails_otherwise_is_an_outage_but_fails_no_probe(monkeypatch):
    with mock_bucket(monkeypatch, "az", (503, "ServerBusy", "The server is busy.")) as bucket:
        store = open_store(bucket.url)
        assert probe.is_same_store(store, store)
        assert store.now() == int(bucket.now)
        with pytest.raises(Unreachable):
            store.delete(min(bucket.objects))


def test_lock_of_a_week_neither_stops_retention_nor_keeps_old_probes(monkeypatch):
    with mock_bucket(monkeypatch, *PROTECTIONS["R2 lock"]) as bucket:
        store, bucket.lock_seconds = open_store(bucket.url), 7 * DAY_SECONDS
        for _ in range(12):
            bucket.now += 2 * DAY_SECONDS
            advance_lagging_retention_clock(store, store.now())
            assert all(map(bucket.is_locked, bucket.objects))


@pytest.mark.slow
def test_store_that_rejects_conditional_writes_fails_the_probe_and_a_read_only_one_passes(monkeypatch):
    with mock_bucket(monkeypatch, "s3") as bucket:
        bucket.refusals["PUT"] = DENIED
        probe.check_conditional_writes(open_store(bucket.url))
        bucket.refusals["PUT"] = NOT_IMPLEMENTED
        with pytest.raises(NotAllowed, match=r"rejects conditional writes \(NotImplemented"):
            probe.check_conditional_writes(open_store(bucket.url))


@pytest.mark.parametrize(("scheme", "requests"), [("s3", ["PUT"]), ("az", ["PUT", "GET"]), ("gs", ["PUT"])])
def test_upload_is_read_back_unless_its_etag_is_its_checksum(scheme, requests, monkeypatch):
    with mock_bucket(monkeypatch, scheme) as bucket:
        open_store(bucket.url).put("a/one", b"data")
        assert bucket.requests == requests


@pytest.mark.parametrize("scheme", ["s3", "az", "gs"])
def test_damaged_upload_fails_and_can_be_repeated(scheme, monkeypatch):
    with mock_bucket(monkeypatch, scheme) as bucket:
        store, bucket.damages = open_store(bucket.url), ["PUT"]
        with pytest.raises(Unreachable, match="damaged"):
            store.put("a/one", b"data")
        bucket.damages = ["GET"]
        assert store.put("a/one", b"data")
        assert bucket.objects == {"a/one": b"data"}


def test_damaged_upload_that_is_locked_is_corruption(monkeypatch):
    with mock_bucket(monkeypatch, *PROTECTIONS["Azure immutable"]) as bucket:
        bucket.damages = ["PUT"]
        with pytest.raises(Corrupt, match="new location"):
            open_store(bucket.url).put("a/one", b"data")


def test_damaged_file_gets_no_name_in_a_folder(tmp_path):
    class Truncating(Fsyncer):
        def fsync_file(self, path):
            path.write_bytes(b"da")

    store = FolderStore(tmp_path, syncs=Truncating())
    with pytest.raises(Unreachable, match="damaged"):
        store.put("a/one", b"data")
    assert store.list("") == []


def test_listing_starts_after_its_offset_although_the_server_ignores_it(monkeypatch):
    monkeypatch.setattr(object_store, "PAGE_OBJECTS", 2)
    with mock_bucket(monkeypatch, "az") as bucket:
        store = open_store(bucket.url)
        for number in range(9):
            store.put(f"a/{number}", b"")
        assert [one.name for one in store.list("a", "a/2", one_page=True)] == ["a/3", "a/4", "a/5"]
