"""The keys of an encrypted store (docs/internals/formats.md).

    operator-keys/OPERATOR_KEY_ID                   empty: the store accepts this operator key
    withdrawn-keys/OPERATOR_KEY_ID                  empty: a rotation replaced this key, and no copy brings it back
    keys/DATABASE/DATA_KEY_ID.OPERATOR_KEY_ID       a data key, wrapped by an operator key

Two processes may each create a data key for one database. That is harmless, because every block names its key.
"""

from __future__ import annotations

import hmac
import os
import re
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raylite.actors.cold import names
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.store import Store, copy_object
from raylite.protocol.errors import Corrupt, NotAllowed, Unreachable
from raylite.protocol.errors.unavailable import cold_storage_name
from raylite.runtime.platform import machine

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_VARIABLE: Final = "RAYLITE_COLD_KEY"
KEY_FILE_VARIABLE: Final = "RAYLITE_COLD_KEY_FILE"
KEY_BYTES: Final = 32
KEY_ID_BYTES: Final = 8
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16
KEY_ADVICE: Final = (
    f"Give every node the key in {KEY_VARIABLE}, or in the file that {KEY_FILE_VARIABLE} names."
)
_MAX_KEY_FILE_BYTES: Final = 64 << 10
_ATTEMPTS_DURING_ROTATION: Final = 3
_WRAPPED_KEY_NAME: Final = re.compile(rf"{names.DATA_KEYS_FOLDER}/[^/]+/[0-9a-f]{{16}}\.[0-9a-f]{{16}}")


def _cipher(key: bytes) -> AESGCM:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415 - it would enlarge every actor

    return AESGCM(key)


def encrypt(cipher: AESGCM, data: bytes | memoryview, context: bytes) -> bytes:
    """Return a random nonce, the ciphertext, and a tag that also covers `context`."""
    nonce = machine.current_machine.secure_random_bytes(NONCE_BYTES)
    return nonce + cipher.encrypt(nonce, data, context)


def decrypt(cipher: AESGCM, data: bytes | memoryview, context: bytes, name: str) -> bytes:
    """Undo `encrypt`. Raise `Corrupt` for the object `name` if a byte or the context differs."""
    from cryptography.exceptions import InvalidTag  # noqa: PLC0415

    try:
        return cipher.decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], context)
    except (InvalidTag, ValueError):
        raise Corrupt("cold storage", name, "the encrypted data fails authentication") from None


def load_operator_keys() -> dict[str, AESGCM]:
    """Return this node's operator keys by id, the newest first. The file is read each time, so it can change."""
    text = os.environ.get(KEY_VARIABLE, "")
    path = os.environ.get(KEY_FILE_VARIABLE, "")
    if text and path:
        raise NotAllowed(f"setting both {KEY_VARIABLE} and {KEY_FILE_VARIABLE}", "Unset one of them.")
    if path:
        try:
            with Path(path).expanduser().open("rb") as file:
                text = file.read(_MAX_KEY_FILE_BYTES).decode("utf-8-sig", "replace")
        except OSError as error:  # the value is not shown, because it may be a key in the wrong variable
            raise NotAllowed(f"using a key file that cannot be read ({error.strerror})", KEY_ADVICE) from None
    words = text.replace(",", " ").split()
    if (text or path) and not (words and all(re.fullmatch(r"[0-9a-fA-F]{64}", one) for one in words)):
        raise NotAllowed(
            f"using a malformed key from {KEY_FILE_VARIABLE if path else KEY_VARIABLE}",
            "A key is 64 hexadecimal digits in ASCII, as `raylite cold new-key` prints. "
            "Separate several keys with commas or line breaks.",
        )
    keys = map(bytes.fromhex, words)
    return {hmac.digest(key, b"raylite key id", "sha256")[:KEY_ID_BYTES].hex(): _cipher(key) for key in keys}


def accept_newest_operator_key(store: Store) -> str:
    """Record that the store accepts this node's first key, and return that key's id."""
    key_id = next(iter(load_operator_keys()))
    store.put(f"{names.OPERATOR_KEYS_FOLDER}/{key_id}", b"")
    return key_id


def accepted_operator_key(store: Store) -> tuple[str, AESGCM]:
    """Return the first of this node's keys that the store accepts, with its id. Raise `NotAllowed` if none is."""
    accepted = _list_key_ids(store, names.OPERATOR_KEYS_FOLDER)
    for key_id, cipher in load_operator_keys().items():
        if key_id in accepted:
            return key_id, cipher
    raise _missing_key_error(store, accepted)


def key_for_writing(store: Store, database_id: str) -> tuple[bytes, AESGCM]:
    """Return a database's data key with its id. Create the key if the database has no intact one."""
    for name in _list_wrapped_keys(store, names.data_key_folder(database_id)):
        key_id = bytes.fromhex(name.rpartition("/")[2].partition(".")[0])
        if cipher := key_for_reading(store, database_id, key_id):
            store.ensure_object_durable(name)
            return key_id, cipher
    key_id, key = map(machine.current_machine.secure_random_bytes, (KEY_ID_BYTES, KEY_BYTES))
    stem = f"{names.data_key_folder(database_id)}/{key_id.hex()}"
    wrapped_by = ""
    # A rotation first withdraws the old operator key, and then lists the data keys. So either the rotation sees this
    # data key, or the next round of this loop sees the rotation.
    for _ in range(_ATTEMPTS_DURING_ROTATION):
        operator_key_id, operator_key = accepted_operator_key(store)
        if operator_key_id == wrapped_by:
            return key_id, _cipher(key)
        _put_wrapped_key(store, f"{stem}.{operator_key_id}", key, operator_key)
        if wrapped_by:
            store.delete(f"{stem}.{wrapped_by}")
        wrapped_by = operator_key_id
    raise Unreachable(cold_storage_name(store.path_or_url), "its key was rotated repeatedly during an upload")


def key_for_reading(store: Store, database_id: str, key_id: bytes) -> AESGCM | None:
    """Return a data key, or None if it is missing or corrupt. Raise `NotAllowed` if this node cannot unwrap it."""
    folder = names.data_key_folder(database_id)
    for _ in range(_ATTEMPTS_DURING_ROTATION):  # a rotation can delete a listed object
        copies = [one for one in _list_wrapped_keys(store, folder) if f"/{key_id.hex()}." in one]
        if key := _unwrap(store, copies):
            return _cipher(key)
    return None


def rotate(store: Store) -> int:
    """Wrap every data key with this node's first key and with no other. Return how many keys were rewrapped.

    The call is safe to repeat, and to run beside uploads. Raises `Corrupt`, after all other keys are rewrapped, if a
    data key is corrupt.
    """
    accepted_operator_key(store)
    new_id = accept_newest_operator_key(store)
    store.delete(f"{names.WITHDRAWN_KEYS_FOLDER}/{new_id}")
    for old_id in _list_key_ids(store, names.OPERATOR_KEYS_FOLDER):
        if old_id != new_id:
            store.put(f"{names.WITHDRAWN_KEYS_FOLDER}/{old_id}", b"")
            store.delete(f"{names.OPERATOR_KEYS_FOLDER}/{old_id}")
    return _rewrap(store, new_id)


def _rewrap(store: Store, new_id: str) -> int:
    new_key = load_operator_keys()[new_id]
    count = 0
    corrupt = ""
    for stem, copies in _wrapped_keys_by_stem(store).items():
        if not (old := [name for name in copies if not name.endswith(new_id)]):
            continue
        if key := _unwrap(store, copies):
            _put_wrapped_key(store, f"{stem}.{new_id}", key, new_key)
            for name in old:
                store.delete(name)
            count += 1
        elif store.read(old[0]) is not None:
            corrupt = old[0]
    if corrupt:
        raise Corrupt(
            "cold storage", corrupt, "the data key fails authentication", "Restore it from a backup."
        )
    return count


def copy_keys(source: Store, target: Store) -> None:
    """Give `target` the keys that it lacks, but no operator key that it has withdrawn.

    A data key that only withdrawn keys wrap is rewrapped. Raises `NotAllowed` if this node lacks a key for that.
    """
    withdrawn = _list_key_ids(target, names.WITHDRAWN_KEYS_FOLDER)
    for _ in range(_ATTEMPTS_DURING_ROTATION):
        # The second listing finds a key that a rotation of the source has renamed meanwhile.
        for _ in range(2):
            _copy_missing_keys(source, target, withdrawn)
        # A rotation of the target first records the withdrawal, and then lists the keys. So either it sees the
        # copies, or this listing sees the withdrawal.
        before = withdrawn
        withdrawn = _list_key_ids(target, names.WITHDRAWN_KEYS_FOLDER)
        if withdrawn == before:
            return
        for key_id in withdrawn:
            target.delete(f"{names.OPERATOR_KEYS_FOLDER}/{key_id}")
        _rewrap(target, accepted_operator_key(target)[0])
    raise Unreachable(cold_storage_name(target.path_or_url), "its key was rotated repeatedly during a copy")


def _copy_missing_keys(source: Store, target: Store, withdrawn: Collection[str]) -> None:
    accepted = _list_key_ids(target, names.OPERATOR_KEYS_FOLDER)
    for key_id in _list_key_ids(source, names.OPERATOR_KEYS_FOLDER):
        if key_id not in accepted and key_id not in withdrawn:
            target.put(f"{names.OPERATOR_KEYS_FOLDER}/{key_id}", b"")
    held = _wrapped_keys_by_stem(target)
    missing = list[str]()
    for stem, copies in _wrapped_keys_by_stem(source).items():
        permitted = [name for name in copies if name.rpartition(".")[2] not in withdrawn]
        missing += [name for name in permitted if name not in held.get(stem, ())]
        if not permitted and stem not in held:
            key_id, operator_key = accepted_operator_key(target)
            if key := _unwrap(source, copies):
                _put_wrapped_key(target, f"{stem}.{key_id}", key, operator_key)
    for _ in map_with_read_ahead(partial(copy_object, source, target), missing):
        pass


def _list_key_ids(store: Store, folder: str) -> list[str]:
    return [one.name.rpartition("/")[2] for one in store.list(folder)]


def _wrapped_keys_by_stem(store: Store) -> dict[str, list[str]]:
    """Return the names of each data key's wrapped copies, by their common part."""
    found: dict[str, list[str]] = {}
    for name in _list_wrapped_keys(store, names.DATA_KEYS_FOLDER):
        found.setdefault(name.partition(".")[0], []).append(name)
    return found


def _list_wrapped_keys(store: Store, folder: str) -> list[str]:
    return [one.name for one in store.list(folder) if _WRAPPED_KEY_NAME.fullmatch(one.name)]


def _unwrap(store: Store, copies: list[str]) -> bytes | None:
    operator_keys = load_operator_keys()
    by_key_id = {name.rpartition(".")[2]: name for name in copies}
    usable = [key_id for key_id in operator_keys if key_id in by_key_id]
    if copies and not usable:
        raise _missing_key_error(store, [*by_key_id])
    for key_id in usable:
        with suppress(Corrupt):
            name = by_key_id[key_id]
            return decrypt(operator_keys[key_id], store.read(name) or b"", name.encode(), name)
    return None


def _put_wrapped_key(store: Store, name: str, key: bytes, operator_key: AESGCM) -> None:
    store.put(name, encrypt(operator_key, key, name.encode()))
    if (stored := store.read(name)) is not None:
        decrypt(operator_key, stored, name.encode(), name)
    elif name.endswith(accepted_operator_key(store)[0]):  # otherwise a rotation has already replaced it
        raise Unreachable(cold_storage_name(store.path_or_url), "a new data key could not be read back")


def _missing_key_error(store: Store, needed: list[str]) -> NotAllowed:
    held = ", ".join(load_operator_keys()) or "none"
    return NotAllowed(
        f"opening the encrypted storage {store.path_or_url} without its key "
        f"(key id needed: {' or '.join(needed) or 'unknown'}; this node has: {held})",
        KEY_ADVICE,
    )
