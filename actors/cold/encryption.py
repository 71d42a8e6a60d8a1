"""Encrypts the databases' objects in a store with AES-256-GCM (docs/internals/formats.md).

An object is a series of blocks, so a range can be read and authenticated alone. A store is encrypted as a whole or not
at all, and a node that has a key uses no plain store. A writer to the bucket therefore cannot switch
encryption off, or slip in a plain object.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from raylite.actors.cold import keys, names
from raylite.actors.cold.marker import OwnerMarker
from raylite.actors.cold.store import ObjectInfo, Store
from raylite.protocol.errors import Corrupt, NotAllowed

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

BLOCK_BYTES: Final = 64 << 10
"""The plaintext in each block but the last. The last block is shorter, and may be empty."""
_OVERHEAD_BYTES: Final = keys.KEY_ID_BYTES + keys.NONCE_BYTES + keys.TAG_BYTES
_STORED_BLOCK_BYTES: Final = BLOCK_BYTES + _OVERHEAD_BYTES
_MAX_CACHED_KEYS: Final = 256


def check_key(store: Store, owner: OwnerMarker) -> None:
    """Raise `NotAllowed` unless this node has the store's key, or the store is plain and this node has no key."""
    if owner.is_encrypted:
        first = next(iter(keys.load_operator_keys()), None)  # a GET costs a twelfth of a listing
        if first is None or store.read(f"{names.OPERATOR_KEYS_FOLDER}/{first}") is None:
            keys.accepted_operator_key(store)
    elif keys.load_operator_keys():
        raise NotAllowed(
            f"using the unencrypted storage {store.path_or_url} while an encryption key is set",
            f"Convert it with `raylite cold copy`, or unset {keys.KEY_VARIABLE} and {keys.KEY_FILE_VARIABLE}.",
        )


def unlock(store: Store, owner: OwnerMarker) -> Store:
    """Return a store that reads and writes plaintext, after `check_key`."""
    check_key(store, owner)
    return EncryptedStore(store) if owner.is_encrypted else store


class EncryptedStore:
    """A `Store` that encrypts each object under `databases/` with its database's key. Threads may share it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._write_keys: dict[str, tuple[bytes, AESGCM]] = {}
        self._read_keys: dict[tuple[str, bytes], AESGCM] = {}

    @property
    def path_or_url(self) -> str:
        return self._store.path_or_url

    def put(self, name: str, data: bytes) -> bool:
        if database_id := names.database_of_object(name):
            (key_id, cipher) = self._write_key(database_id)
            view = memoryview(data)
            data = b"".join(
                key_id + keys.encrypt(cipher, view[start : start + BLOCK_BYTES], _block_context(name, number))
                for number, start in enumerate(range(0, len(data) + 1, BLOCK_BYTES))
            )
        return self._store.put(name, data)

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        """Return plaintext as `Store.read` does. Raise `Corrupt` if a block was changed, moved or cut off."""
        if not (database_id := names.database_of_object(name)) or size == 0:
            return self._store.read(name, first, size)
        first_block, skipped = divmod(first, BLOCK_BYTES)
        wanted = None if size is None else -(-(skipped + size) // BLOCK_BYTES) * _STORED_BLOCK_BYTES
        stored = self._store.read(name, first_block * _STORED_BLOCK_BYTES, wanted)
        if stored is None or (first_block and not stored):
            return stored
        if len(stored) != wanted and not len(stored) % _STORED_BLOCK_BYTES:
            raise Corrupt("cold storage", name, "the encrypted object is truncated")
        blocks: list[bytes] = []
        for number, start in enumerate(range(0, len(stored), _STORED_BLOCK_BYTES), first_block):
            cipher = self._read_key(database_id, stored[start : start + keys.KEY_ID_BYTES], name)
            block = memoryview(stored)[start + keys.KEY_ID_BYTES : start + _STORED_BLOCK_BYTES]
            blocks.append(keys.decrypt(cipher, block, _block_context(name, number), name))
        return b"".join(blocks)[skipped : None if size is None else skipped + size]

    def list(self, prefix: str, after: str = "", *, one_page: bool = False) -> list[ObjectInfo]:
        """List objects with the sizes of their plaintext. See `Store.list`."""
        return [*map(_with_plaintext_size, self._store.list(prefix, after, one_page=one_page))]

    def ensure_object_durable(self, name: str) -> None:
        self._store.ensure_object_durable(name)

    def delete(self, name: str) -> None:
        self._store.delete(name)

    def now(self) -> float:
        return self._store.now()

    def _write_key(self, database_id: str) -> tuple[bytes, AESGCM]:
        if (found := self._write_keys.get(database_id)) is None:
            if len(self._write_keys) >= _MAX_CACHED_KEYS:
                self._write_keys.clear()
            found = self._write_keys[database_id] = keys.key_for_writing(self._store, database_id)
        return found

    def _read_key(self, database_id: str, key_id: bytes, name: str) -> AESGCM:
        found = self._read_keys.get((database_id, key_id)) or keys.key_for_reading(
            self._store, database_id, key_id
        )
        if found is None:
            raise Corrupt("cold storage", name, f"the object's data key {key_id.hex()} is missing or corrupt")
        if len(self._read_keys) >= _MAX_CACHED_KEYS:
            self._read_keys.clear()
        self._read_keys[database_id, key_id] = found
        return found


def _block_context(name: str, number: int) -> bytes:
    return number.to_bytes(4) + name.encode()


def _with_plaintext_size(one: ObjectInfo) -> ObjectInfo:
    blocks = one.size_bytes // _STORED_BLOCK_BYTES + 1 if names.database_of_object(one.name) else 0
    return msgspec.structs.replace(one, size_bytes=max(0, one.size_bytes - blocks * _OVERHEAD_BYTES))
