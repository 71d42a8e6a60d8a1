"""Encrypted stores: their blocks, their keys, and copies between stores."""

from functools import partial
from itertools import count, permutations
from random import Random

import pytest
from tests.support.cold_world import Crash, MemoryStore, run_within

from raylite.actors.cold import encryption, keys, marker
from raylite.actors.cold.copying import copy_store
from raylite.actors.cold.encryption import BLOCK_BYTES, EncryptedStore
from raylite.actors.cold.marker import OwnerMarker
from raylite.actors.cold.retention import delete_archive
from raylite.protocol.errors import Corrupt, NotAllowed

OLD, NEW, NAME = "0a" * 32, "1b" * 32, "databases/a/log/x"


@pytest.fixture
def use_keys(monkeypatch):
    return lambda *given: monkeypatch.setenv(keys.KEY_VARIABLE, ",".join(given))


@pytest.fixture
def raw(use_keys):
    use_keys(OLD)
    store = MemoryStore()
    keys.accept_newest_operator_key(store)
    marker.claim_store(store, OwnerMarker("system", "registry", True))
    return store


def opened(store):
    return encryption.unlock(store, marker.read_store_owner(store))


@pytest.mark.parametrize("size", [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 3 * BLOCK_BYTES])
def test_every_range_and_the_listed_size_match_a_plain_store(raw, size):
    plain, store, data = MemoryStore(), opened(raw), Random(size).randbytes(size)
    for one in (plain, store):
        one.put(NAME, data)
    edges = [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, size, 4 * BLOCK_BYTES]
    for first in edges:
        for length in (None, *edges):
            assert store.read(NAME, first, length) == plain.read(NAME, first, length)
    assert store.list("databases") == plain.list("databases")
    assert store.read(NAME + "y") is None


@pytest.mark.slow
def test_every_flipped_bit_of_an_object_or_its_key_is_detected(raw):
    opened(raw).put(NAME, b"secret")
    for one in (*raw.list("databases"), *raw.list("keys")):
        data = raw.read(one.name)
        for bit in range(8 * len(data)):
            raw.change(one.name, (int.from_bytes(data) ^ 1 << bit).to_bytes(len(data)))
            with pytest.raises(Corrupt):
                opened(raw).read(NAME)
        raw.change(one.name, data)
    assert opened(raw).read(NAME) == b"secret"


def test_cut_reordered_renamed_and_plain_objects_are_detected(raw):
    for name in (NAME, NAME + "y"):
        opened(raw).put(name, bytes(2 * BLOCK_BYTES + 5))
    data, size = raw.read(NAME), BLOCK_BYTES + 36
    swapped = data[size : 2 * size] + data[:size] + data[2 * size :]
    for forged in (b"", data[:3], data[:size], data[:-1], swapped, raw.read(NAME + "y"), b"RLCS" + bytes(99)):
        raw.change(NAME, forged)
        with pytest.raises(Corrupt):
            opened(raw).read(NAME)


def test_no_nonce_or_data_key_is_used_twice(raw):
    for database in "ab":
        opened(raw).put(f"databases/{database}/log/x", bytes(3 * BLOCK_BYTES))
    objects = [raw.read(one.name) for one in raw.list("databases")]
    assert (
        len({data[start + 8 :][:12] for data in objects for start in range(0, len(data), BLOCK_BYTES + 36)})
        == 8
    )
    (operator_key,) = keys.load_operator_keys().values()
    assert (
        len(
            {
                keys.decrypt(operator_key, raw.read(one.name), one.name.encode(), "")
                for one in raw.list("keys")
            }
        )
        == 2
    )


def test_a_data_key_cannot_be_given_to_another_database(raw):
    opened(raw).put(NAME, b"secret")
    (wrapped,) = raw.list("keys")
    raw.put(wrapped.name.replace("/a/", "/b/"), raw.read(wrapped.name))
    opened(raw).put("databases/b/log/x", b"")
    assert raw.read("databases/b/log/x")[:8] != raw.read(NAME)[:8]


@pytest.mark.parametrize("held", [(), (NEW,)])
def test_a_missing_or_wrong_key_is_no_corruption_and_writes_nothing(raw, use_keys, held):
    opened(raw).put(NAME, b"secret")
    before, store = dict(raw.objects), EncryptedStore(raw)
    use_keys(*held)
    for attempt in (
        lambda: opened(raw),
        lambda: store.read(NAME),
        lambda: store.put(NAME + "y", b""),
        lambda: store.put("databases/b/log/x", b""),
        lambda: keys.rotate(raw),
    ):
        with pytest.raises(NotAllowed, match="without its key"):
            attempt()
    assert raw.objects == before


def test_a_forged_marker_cannot_switch_encryption_off(raw):
    raw.delete(marker.FIRST_OWNER_MARKER_NAME)
    marker.claim_store(raw, OwnerMarker("system"))
    with pytest.raises(NotAllowed, match="unencrypted storage"):
        opened(raw)


def test_a_rotation_changes_only_keys_and_can_be_interrupted_anywhere(raw, use_keys):
    for database in "ab":
        opened(raw).put(f"databases/{database}/log/x", database.encode())
    assert raw.read(NAME)[:8] != raw.read("databases/b/log/x")[:8], "each database has its own key"
    for writes in range(1, 9):
        use_keys(NEW, OLD)
        store = raw.copy()
        store.crash_at = writes
        with pytest.raises(Crash):
            keys.rotate(store)
        assert opened(store).read(NAME) == b"a"
        keys.rotate(store)
        use_keys(NEW)
        assert [opened(store).read(f"databases/{one}/log/x") for one in "ab"] == [b"a", b"b"]
        assert store.read(NAME) == raw.read(NAME)
        use_keys(OLD)
        with pytest.raises(NotAllowed):
            EncryptedStore(store).read(NAME)


@pytest.mark.parametrize("order", [1, -1])
def test_a_database_that_is_created_or_read_during_a_rotation_needs_only_the_new_key(raw, use_keys, order):
    for at in count():
        use_keys(NEW, OLD)
        store = raw.copy()

        def write_and_read(store=store):
            opened(store).put(NAME, b"a")
            assert opened(store).read(NAME) == b"a"

        was_within = run_within(store, *(write_and_read, lambda store=store: keys.rotate(store))[::order], at)
        use_keys(NEW)
        assert opened(store).read(NAME) == b"a"
        assert len(store.list("keys")) == 1
        if not was_within:
            break


def test_a_copy_converts_a_plain_store_and_never_mixes(raw, use_keys):
    plain, converted, backup = MemoryStore(), MemoryStore(), MemoryStore()
    marker.claim_store(plain, OwnerMarker("system", "registry"))
    plain.put(NAME, b"secret")
    assert [copy_store(plain, converted, print, converts=True) for _ in range(2)] == [6, 0]
    assert b"secret" not in converted.read(NAME)
    use_keys()
    copy_store(converted, backup, print)
    for source, target in ((plain, converted), (converted, plain)):
        with pytest.raises(NotAllowed, match="mixing"):
            copy_store(source, target, print)
    use_keys(OLD)
    assert opened(backup).read(NAME) == b"secret"


def operator_key_ids(store):
    """Return the ids of the operator keys that the store accepts, or that wrap any of its data keys."""
    return {one.name[-16:] for folder in ("operator-keys", "keys") for one in store.list(folder)}


@pytest.fixture
def backup(raw, use_keys):
    """A backup of `raw`, which has gained a database since. The node has a new key before the old one."""
    opened(raw).put(NAME, b"a")
    copy_store(raw, made := MemoryStore(), print)
    opened(raw).put("databases/b/log/x", b"b")
    use_keys(NEW, OLD)
    return made


def check_needs_only(store, key, use_keys):
    use_keys(key)
    assert operator_key_ids(store) == {*keys.load_operator_keys()}
    assert [opened(store).read(f"databases/{one}/log/x") for one in "ab"] == [b"a", b"b"]


@pytest.mark.parametrize("steps", [*permutations(["rotate backup", "rotate source", "copy"])], ids=" ".join)
def test_a_rotated_backup_never_gets_the_old_key_back(raw, backup, use_keys, steps):
    for step in steps:
        if step == "copy":
            copy_store(raw, backup, print)
        else:
            keys.rotate(backup if step == "rotate backup" else raw)
    check_needs_only(backup, NEW, use_keys)


@pytest.mark.parametrize("order", [1, -1])
def test_a_backup_can_be_rotated_during_a_copy(raw, backup, use_keys, order):
    for at in count():
        use_keys(NEW, OLD)
        store = backup.copy()
        jobs = (partial(copy_store, raw, store, print), partial(keys.rotate, store))
        was_within = run_within(store, *jobs[::order], at)
        check_needs_only(store, NEW, use_keys)
        if not was_within:
            break


@pytest.mark.parametrize("held", [(), (OLD,), (NEW,)])
def test_a_copy_that_cannot_rewrap_a_key_changes_nothing(raw, backup, use_keys, held):
    keys.rotate(backup)
    before = dict(backup.objects)
    use_keys(*held)
    with pytest.raises(NotAllowed, match="without its key"):
        copy_store(raw, backup, print)
    assert backup.objects == before


def test_a_rotation_can_return_to_a_withdrawn_key(raw, backup, use_keys):
    keys.rotate(backup)
    use_keys(OLD, NEW)
    keys.rotate(backup)
    use_keys()
    copy_store(raw, backup, print)
    check_needs_only(backup, OLD, use_keys)


def test_a_data_key_stays_until_its_last_object_is_deleted(raw):
    opened(raw).put("databases/a/forks/b", b"a pin of a fork that is being created")
    assert not delete_archive(opened(raw), "a", raw.time)
    assert raw.list("keys")
    assert delete_archive(opened(raw), "a", raw.time + 1e7)
    assert not raw.list("keys")


def test_key_files(tmp_path, monkeypatch):
    monkeypatch.setenv(keys.KEY_FILE_VARIABLE, str(path := tmp_path / "key"))
    with pytest.raises(NotAllowed, match="cannot be read"):
        keys.load_operator_keys()
    for text in ("", "\n", OLD[:-1], f"{OLD} x"):
        path.write_text(text)
        with pytest.raises(NotAllowed, match="malformed") as raised:
            keys.load_operator_keys()
        assert OLD[:16] not in str(raised.value)
    path.write_text(f"\ufeff{NEW.upper()}\r\n{OLD}\r\n")
    assert len(keys.load_operator_keys()) == 2
