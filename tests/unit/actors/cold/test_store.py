"""The store port: what every store promises, the folder's syncs, deadlines, and errors that say what to do."""

from __future__ import annotations

import errno
import os
import threading
import time
from collections import Counter
from contextlib import nullcontext
from pathlib import Path

import pytest
from obstore.exceptions import PermissionDeniedError, UnauthenticatedError
from tests.support import store_contract
from tests.support.cold_world import MemoryStore
from tests.support.s3_server import Server

from raylite.actors.cold import keys
from raylite.actors.cold.connections import connect
from raylite.actors.cold.folder_store import FolderStore, Fsyncer, open_store
from raylite.actors.cold.listing import iterate_objects
from raylite.actors.cold.marker import (
    OwnerMarker,
    check_store_owner,
    claim_store,
    read_store_owner,
    take_over_store,
)
from raylite.actors.cold.object_store import TimeoutCallRunner, translate_error
from raylite.actors.cold.store import Store, fetch_range
from raylite.protocol.errors import (
    Corrupt,
    Error,
    ForeignDirectory,
    NotAllowed,
    ParameterError,
    StorageFull,
    Unreachable,
)
from raylite.protocol.limits import COLD_TEMP_FILE_EXPIRY_SECONDS
from raylite.runtime.platform.cold_requests import REQUEST_COUNTS


@pytest.fixture(params=["memory", "folder", "s3"])
def store(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Store:
    """Each kind of store, the tests' own included: what is shown of one holds for all."""
    if request.param == "memory":
        return MemoryStore()
    if request.param == "folder":
        return open_store(str(tmp_path / "cold"))
    running: Server = request.getfixturevalue("server")
    return running.open(monkeypatch)


@pytest.mark.slow
def test_an_object_is_written_once_and_read_whole_or_in_part(store: Store) -> None:
    store_contract.check_writing_and_reading(store)


@pytest.mark.slow
def test_what_is_not_there_is_none_and_is_gone_after_a_delete(store: Store) -> None:
    store_contract.check_missing_objects(store)


@pytest.mark.slow
def test_a_listing_is_of_a_folder_in_order_and_begins_where_one_says(store: Store) -> None:
    store_contract.check_listing(store)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["s3"], indirect=True)
def test_a_listing_of_more_than_one_answer_is_whole(store: Store, server: Server) -> None:
    expected = [f"long/{number:05}" for number in range(1001)]
    store.put(expected[0], b"")
    server.fill(reversed(expected[1:]))
    assert [one.name for one in store.list("long")] == expected
    assert [one.name for one in store.list("long", one_page=True)] == expected[:1000]
    assert [one.name for one in iterate_objects(store, "long")] == expected


@pytest.mark.slow
def test_the_store_has_a_clock_which_is_that_of_its_objects(store: Store) -> None:
    store_contract.check_clock(store)


def test_what_must_be_there_and_is_not_is_corruption(store: Store) -> None:
    store.put("a/one", b"12345")
    assert fetch_range(store, "a/one", 1, 3) == b"234"
    with pytest.raises(Corrupt, match="read 3 bytes at offset 2, expected 9"):
        fetch_range(store, "a/one", 2, 9)
    with pytest.raises(Corrupt, match="object is missing"):
        fetch_range(store, "a/two", 2, 9)


@pytest.mark.parametrize("store", ["memory", "folder"], indirect=True)  # moto looks first, and then writes
def test_of_many_that_write_one_name_each_finds_the_same_object(store: Store) -> None:
    store_contract.check_concurrent_writes(store)


@pytest.mark.slow
def test_a_store_belongs_to_one_system_and_each_node_looks_whether_it_sees_it(store: Store) -> None:
    with pytest.raises(Unreachable, match="is not shared with this node"):
        check_store_owner(store, "mine")
    claim_store(store, OwnerMarker("mine", "registry"))
    claim_store(store, OwnerMarker("mine", "another"))
    check_store_owner(store, "mine")
    assert read_store_owner(store) == OwnerMarker("mine", "registry")
    with pytest.raises(ForeignDirectory, match="belongs to system mine"):
        check_store_owner(store, "other")
    with pytest.raises(ForeignDirectory, match="belongs to system mine"):
        claim_store(store, OwnerMarker("other"))


@pytest.mark.slow
def test_one_system_comes_after_another_and_the_last_one_s_it_is(store: Store) -> None:
    claim_store(store, OwnerMarker("first", "registry"))
    for _ in range(2):
        take_over_store(store, OwnerMarker("second", "registry"), "first")
    for late in ("first", "third"):
        with pytest.raises(ForeignDirectory, match="belongs to system second"):
            take_over_store(store, OwnerMarker(late), "first")
    take_over_store(store, OwnerMarker("third", "registry"), "second")
    check_store_owner(store, "third")
    with pytest.raises(ForeignDirectory, match="belongs to system third"):
        check_store_owner(store, "first")
    with pytest.raises(ForeignDirectory, match="belongs to system third"):
        claim_store(store, OwnerMarker("first"))


# The folder


class Recorded(Fsyncer):
    """Real syncs, of which one may fail, with what was there at each."""

    def __init__(self, root: Path, fails: str = "", error: int = errno.EIO) -> None:
        self.root, self.fails, self.error = root, fails, error
        self.seen: list[tuple[str, str, bool]] = []

    def fsync_file(self, path: Path) -> None:
        self._note("file", path)
        super().fsync_file(path)

    def fsync_folder(self, path: Path) -> None:
        self._note("folder", path)
        super().fsync_folder(path)

    def _note(self, kind: str, path: Path) -> None:
        where = "tmp" if path.parent == self.root / "tmp" else str(path.relative_to(self.root))
        self.seen.append((kind, where, (self.root / "a/b/one").exists()))
        if self.fails and (kind, where) == tuple(self.fails.split(":")):
            raise OSError(self.error, os.strerror(self.error))


def test_a_folder_syncs_the_bytes_before_the_name_and_every_new_folder(tmp_path: Path) -> None:
    syncs = Recorded(tmp_path)
    store = FolderStore(tmp_path, syncs=syncs)
    store.put("a/b/one", b"data")
    assert syncs.seen == [
        ("file", "tmp", False),
        ("folder", ".", False),
        ("folder", "a", False),
        ("folder", "a/b", True),
    ]
    syncs.seen.clear()
    store.put("a/b/one", b"data")
    assert syncs.seen[-1] == ("folder", "a/b", True), "who made it may not have synced its name yet"
    assert os.listdir(tmp_path / "tmp") == []


def test_put_beside_a_durable_object_syncs_the_parents_only_if_they_were_removed(tmp_path: Path) -> None:
    other = FolderStore(tmp_path)
    other.put("a/b/old", b"data")
    syncs = Recorded(tmp_path)
    store = FolderStore(tmp_path, syncs=syncs)
    store.ensure_object_durable("a/b/old")
    store.put("a/b/one", b"data")
    assert [where for _, where, _ in syncs.seen] == ["a/b", "tmp", "a/b"]
    other.delete("a/b/old")
    other.delete("a/b/one")
    syncs.seen.clear()
    store.put("a/b/one", b"data")
    assert [where for _, where, _ in syncs.seen] == ["tmp", ".", "a", "a/b"]


def test_a_folder_whose_file_does_not_sync_has_no_object_and_takes_the_next(tmp_path: Path) -> None:
    syncs = Recorded(tmp_path, "file:tmp")
    store = FolderStore(tmp_path, syncs=syncs)
    with pytest.raises(Unreachable, match="Input/output error"):
        store.put("a/b/one", b"data")
    assert store.list("a") == []
    assert os.listdir(tmp_path / "tmp") == []
    syncs.fails = ""
    store.put("a/b/one", b"data")


def test_a_name_whose_folder_does_not_sync_is_taken_back_but_not_that_of_others(tmp_path: Path) -> None:
    FolderStore(tmp_path).put("a/b/old", b"data")
    syncs = Recorded(tmp_path, "folder:a/b")
    store = FolderStore(tmp_path, syncs=syncs)
    for name in ("a/b/one", "a/b/old"):
        with pytest.raises(Unreachable, match="Input/output error"):
            store.put(name, b"data")
        assert [one.name for one in store.list("a")] == ["a/b/old"]
    syncs.fails = ""
    store.put("a/b/one", b"data")
    assert [one.name for one in store.list("a")] == ["a/b/old", "a/b/one"]
    assert os.listdir(tmp_path / "tmp") == []


def test_nothing_is_believed_of_a_folder_without_its_marker_nor_written_there(tmp_path: Path) -> None:
    """As when a disk is unmounted: its folder is an empty one then."""
    store, away = open_store(str(tmp_path / "cold")), tmp_path / "away"
    claim_store(store, OwnerMarker("mine"))
    store.put("a/one", b"data")
    (tmp_path / "cold").rename(away)
    (tmp_path / "cold").mkdir()
    for call in (
        lambda: store.read("a/one"),
        lambda: store.list("a"),
        lambda: store.put("a/two", b"data"),
        lambda: store.delete("a/one"),
    ):
        with pytest.raises(Unreachable, match="is not mounted"):
            call()
    assert not os.listdir(tmp_path / "cold")
    (tmp_path / "cold").rmdir()
    away.rename(tmp_path / "cold")
    assert store.read("a/one") == b"data"


def test_a_full_disk_is_said_to_be_full(tmp_path: Path) -> None:
    store = FolderStore(tmp_path, syncs=Recorded(tmp_path, "file:tmp", errno.ENOSPC))
    with pytest.raises(StorageFull, match="No space left"):
        store.put("a/b/one", b"data")
    assert os.listdir(tmp_path / "tmp") == []


def test_what_was_left_half_made_is_not_listed_and_is_removed_when_it_is_old(tmp_path: Path) -> None:
    FolderStore(tmp_path).put("a/b/one", b"data")
    for name, age in (("old", COLD_TEMP_FILE_EXPIRY_SECONDS + 60), ("young", 60.0)):
        path = tmp_path / "tmp" / name
        path.write_bytes(b"half")
        os.utime(path, (time.time() - age, time.time() - age))
    store = FolderStore(tmp_path)
    assert os.listdir(tmp_path / "tmp") == ["young"]
    assert [one.name for one in store.list("a")] == ["a/b/one"]


def test_an_address_is_a_folder_or_a_url_that_is_known(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert open_store(str(tmp_path / "new/cold")).path_or_url == str(tmp_path / "new/cold")
    monkeypatch.delenv("AZURE_STORAGE_ACCOUNT_NAME", raising=False)
    for address in ("relative/folder", "ftp://somewhere", "memory:///", "s3://", "az://container/path", ""):
        with pytest.raises(ParameterError, match="cold storage"):
            open_store(address)
    (tmp_path / "file").write_text("")
    with pytest.raises(Unreachable, match="File exists"):
        open_store(str(tmp_path / "file"))


# Errors and deadlines


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (OSError(errno.EACCES, "Permission denied"), NotAllowed),
        (OSError(errno.EROFS, "Read-only file system"), NotAllowed),
        (ValueError("Unable to open file: Permission denied (os error 13)"), NotAllowed),
        (ValueError("Unable to write: No space left on device (os error 28)"), StorageFull),
        (OSError(errno.EDQUOT, "Disk quota exceeded"), StorageFull),
        (ValueError("connection reset\n\nDebug source: a page of text"), Unreachable),
        (PermissionDeniedError("403\n<Code>AccessDenied</Code><Message>Not you</Message>"), NotAllowed),
        (UnauthenticatedError("401"), NotAllowed),
    ],
)
def test_an_error_says_whether_the_store_is_full_refuses_or_is_not_there(
    error: Exception, kind: type[Error]
) -> None:
    found = translate_error("/cold", error)
    assert type(found) is kind
    assert "/cold" in str(found)
    assert "Debug source" not in str(found)


def test_a_call_that_hangs_ends_by_its_deadline_and_many_such_end_at_once() -> None:
    calls = TimeoutCallRunner("cold storage", max_hanging=2)
    released = threading.Event()
    for _ in range(2):
        with pytest.raises(Unreachable, match=r"no response within 0\.01 s"):
            calls.run(lambda: released.wait(30), 0.01)
    with pytest.raises(Unreachable, match="2 earlier requests timed out"):
        calls.run(lambda: 1, 30)
    released.set()
    assert within(10, lambda: answers(calls)), "calls that came back count no more"


def answers(calls: TimeoutCallRunner) -> bool:
    try:
        return calls.run(lambda: True, 30)
    except Unreachable:
        return False


def within(seconds: float, holds: object) -> bool:
    end = time.monotonic() + seconds
    assert callable(holds)
    while not holds():
        if time.monotonic() > end:
            return False
        threading.Event().wait(0.001)
    return True


def test_a_call_gives_back_what_came_of_it() -> None:
    calls = TimeoutCallRunner("cold storage")
    assert calls.run(lambda: 7, 30) == 7
    with pytest.raises(ValueError, match="nothing"):
        calls.run(lambda: int("nothing"), 30)


def test_calls_reuse_their_threads() -> None:
    calls, seen = TimeoutCallRunner("cold storage"), set[threading.Thread]()

    def is_reused() -> bool:
        thread = calls.run(threading.current_thread, 30)
        found = thread in seen
        seen.add(thread)
        return found

    assert any(is_reused() for _ in range(2000))


def test_folder_store_does_not_need_the_threads_of_obstore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A forked child does not have them, and `raylite.local()` must work there."""
    for function in ("get", "get_range", "head", "put", "rename", "list", "delete"):
        monkeypatch.delattr(f"obstore.{function}")
    monkeypatch.setattr("raylite.actors.cold.folder_store.PAGE_OBJECTS", 2)
    store, names = FolderStore(tmp_path / "cold"), ["a/1", "a/2", "a/b/3", "a/b/4", "a/c"]
    for name in names:
        store.put(name, b"data")
    store.delete("a/1")
    assert [one.name for one in store.list("a")] == names[1:]
    assert (store.read("a/c", 1, 2), store.read("a/b")) == (b"at", None)
    with pytest.raises(Unreachable, match="not a valid object name"):
        store.put("../outside", b"data")


@pytest.mark.parametrize("store", ["folder", "s3"], indirect=True)
def test_requests_are_counted(store):
    before = Counter(REQUEST_COUNTS)
    store.put("a/one", b"1")
    store.read("a/one")
    store.read("a/none", 0, 1)
    store.list("a")
    store.delete("a/one")
    assert Counter(REQUEST_COUNTS) - before == {"PUT": 1, "GET": 2, "LIST": 1, "DELETE": 1}


def test_pages_of_a_folder_leave_no_hole(tmp_path):
    names = sorted(
        [f"d/{folder}/{n}" for folder in ("a", "a-b", "a/x", "b") for n in range(600)] + ["d/a0", "d/z"]
    )
    for name in names:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    store = FolderStore(tmp_path)
    assert len(store.list("d", one_page=True)) < len(names)
    assert [one.name for one in iterate_objects(store, "d")] == names


def test_folder_listing_has_the_object_that_replaced_another_meanwhile(tmp_path, monkeypatch):
    store, scan = FolderStore(tmp_path), os.scandir
    store.put("log/small", b"")

    def scan_and_replace(path):
        entries = [*scan(path)]
        (path / "merged").touch()
        (path / "small").unlink(missing_ok=True)
        return nullcontext(entries)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scan_and_replace)
        assert [one.name for one in store.list("log")] == ["log/merged"]


def test_deleting_leaves_no_empty_folder(tmp_path):
    store = FolderStore(tmp_path)
    for _ in range(2):
        assert store.put("databases/a/chunks/1/x", b"")
        store.delete("databases/a/chunks/1/x")
        assert [*(tmp_path / "databases").iterdir()] == []


@pytest.mark.parametrize("key", ["", "0a" * 32])
def test_repeated_check_of_the_owner_lists_nothing_and_notices_a_successor(key, tmp_path, monkeypatch):
    monkeypatch.setenv(keys.KEY_VARIABLE, key)
    claim_store(store := FolderStore(tmp_path), OwnerMarker("first", "registry", bool(key)))
    if key:
        keys.accept_newest_operator_key(store)
    connect(str(tmp_path), "first", 0.0)
    before = REQUEST_COUNTS["LIST"]
    connect(str(tmp_path), "first", 0.0)
    assert REQUEST_COUNTS["LIST"] == before
    take_over_store(store, OwnerMarker("second"), "first")
    with pytest.raises(ForeignDirectory):
        connect(str(tmp_path), "first", 0.0)
