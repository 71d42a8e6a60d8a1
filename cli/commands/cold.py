"""The commands that copy, encrypt and rekey cold storage and backups. They need no running system."""

from __future__ import annotations

import secrets

import click

from raylite.cli.commands.common import json_option
from raylite.cli.commands.help import Group, argument
from raylite.cli.printing import output
from raylite.cli.printing.progress import show_progress_spinner
from raylite.protocol.errors import NotAllowed


@click.group(cls=Group, examples=["raylite cold new-key", "raylite cold rotate-key s3://bucket/prefix"])
def cold() -> None:
    """Copy, encrypt or rekey cold storage and backups.

    raylite encrypts new cold storage if RAYLITE_COLD_KEY holds a key, or RAYLITE_COLD_KEY_FILE names a file with one.
    See docs/operations/cold-storage.md.
    """


@cold.command(name="new-key", examples=["(umask 077; raylite cold new-key > cold.key)"])
@json_option
def new_key(as_json: bool) -> None:
    """Print a new random encryption key."""
    key = secrets.token_hex(32)
    if as_json:
        output.print_key_value_pairs({"key": key}, as_json=True)
    else:
        click.echo(key)


@cold.command(examples=["raylite cold copy s3://bucket/plain s3://bucket/encrypted"])
@argument("source", "The folder or URL of cold storage or a backup.")
@argument("target", "The folder or URL of the copy.")
@json_option
def copy(source: str, target: str, as_json: bool) -> None:
    """Copy a store, and encrypt the copy if a key is set.

    The command copies only the objects that TARGET lacks. Before TARGET replaces a system's cold storage, stop raylite
    and run the command once more. Otherwise the copy lacks the last writes.
    """
    from raylite.actors.cold import backup, keys, marker
    from raylite.actors.cold.folder_store import open_store
    from raylite.actors.startup.cold_location import absolute_cold_storage_address

    original, copied = (open_store(absolute_cold_storage_address(one)) for one in (source, target))
    converts = not marker.read_store_owner(original).is_encrypted and bool(keys.load_operator_keys())
    if converts:
        output.print_note(
            f"{original.path_or_url} is not encrypted, so your key cannot show who wrote it. The copy is encrypted."
        )
    with show_progress_spinner("Copying") as show:
        size = backup.copy_store(
            original, copied, lambda done, total: show(f"{done:,} of {total:,} bytes"), converts=converts
        )
    is_encrypted = marker.read_store_owner(copied).is_encrypted
    output.print_key_value_pairs({"copied_bytes": size, "encrypted": is_encrypted}, as_json=as_json)


@cold.command(name="rotate-key", examples=["raylite cold rotate-key s3://bucket/prefix"])
@argument("location", "The folder or URL of cold storage or a backup.")
@json_option
def rotate_key(location: str, as_json: bool) -> None:
    """Rewrap a store's data keys with a new key.

    First put the new key before the old one, on every node. raylite can keep running. Remove the old key only after
    this command has succeeded for cold storage, each jurisdiction and each backup.
    """
    from raylite.actors.cold import keys, marker
    from raylite.actors.cold.folder_store import open_store
    from raylite.actors.startup.cold_location import absolute_cold_storage_address

    store = open_store(absolute_cold_storage_address(location))
    if not marker.read_store_owner(store).is_encrypted:
        raise NotAllowed("rotating the key of an unencrypted store", "Convert it with `raylite cold copy`.")
    with show_progress_spinner("Rewrapping data keys"):
        count = keys.rotate(store)
    facts = {"rewrapped": count, "key_id": keys.accepted_operator_key(store)[0]}
    output.print_key_value_pairs(facts, as_json=as_json)
