"""What every object store must do. The unit tests check folders and a mock of S3, and tests/compat real servers."""

import threading

from raylite.actors.cold.store import Store


def check_writing_and_reading(store: Store) -> None:
    assert store.put("databases/a/log/one", b"0123456789")
    assert not store.put("databases/a/log/one", b"other")
    assert store.read("databases/a/log/one") == b"0123456789"
    assert store.read("databases/a/log/one", 3, 4) == b"3456"
    assert store.read("databases/a/log/one", 8, 100) == b"89"
    assert store.read("databases/a/log/one", 4) == b"456789"
    assert store.read("databases/a/log/one", 2, 0) == b""
    store.put("databases/a/log/empty", b"")
    for name, first in (("one", 10), ("one", 99), ("empty", 0), ("empty", 7)):
        assert store.read(f"databases/a/log/{name}", first, 5) == b""
        assert store.read(f"databases/a/log/{name}", first) == b""


def check_missing_objects(store: Store) -> None:
    assert store.read("databases/a/none") is None
    assert store.read("databases/a/none", 5, 5) is None
    store.delete("databases/a/none")
    store.put("databases/a/some", b"")
    assert store.read("databases/a/some") == b""
    store.delete("databases/a/some")
    assert store.read("databases/a/some") is None
    store.put("databases/a/some", b"again")
    assert store.read("databases/a/some") == b"again"


def check_listing(store: Store) -> None:
    for name in ("ab/x", "a/b/2", "a/b/1", "a/c", "a/b/10"):
        store.put(name, name.encode())
    assert [one.name for one in store.list("a")] == ["a/b/1", "a/b/10", "a/b/2", "a/c"]
    assert [one.name for one in store.list("a", "a/b/1")] == ["a/b/10", "a/b/2", "a/c"]
    assert [one.name for one in store.list("a", "a/b/15")] == ["a/b/2", "a/c"]
    assert [one.size_bytes for one in store.list("a/b")] == [5, 6, 5]
    assert store.list("nothing") == []


def check_clock(store: Store) -> None:
    before = store.now()
    store.put("a/one", b"")
    after = store.now()
    (one,) = store.list("a")
    assert before - 1 <= one.modified_at <= after + 1
    assert store.list("clock") == [], "what it was read by is gone again"


def check_concurrent_writes(store: Store) -> None:
    found: list[bytes | None] = []

    def race(data: bytes) -> None:
        store.put("a/race", data)
        found.append(store.read("a/race"))

    threads = [threading.Thread(target=race, args=(b"%d" % number,)) for number in range(8)]
    for one in threads:
        one.start()
    for one in threads:
        one.join(30)
    assert len(found) == 8
    assert set(found) == {store.read("a/race")}
