"""The commands that copy, encrypt, rekey and read cold storage and backups. They need no running system."""

from __future__ import annotations

import secrets
import sys
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path

import click
import msgspec

from raylite.cli.commands.common import json_option
from raylite.cli.commands.help import Group, argument
from raylite.cli.commands.time_travel import (
    bookmark_option,
    timestamp_option,
    timestamp_or_bookmark,
    up_to_gap_option,
)
from raylite.cli.files import OUTPUT_FILE_PARAM_TYPE
from raylite.cli.printing import output
from raylite.cli.printing.progress import database_progress_bar, show_progress_spinner
from raylite.protocol.errors import NotAllowed


@click.group(cls=Group, examples=["raylite cold new-key", "raylite cold rotate-key s3://bucket/prefix"])
def cold() -> None:
    """Copy, encrypt, rekey or read cold storage and backups.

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
    from raylite.actors.cold import copying, keys, marker
    from raylite.actors.cold.folder_store import open_store
    from raylite.actors.startup.cold_location import absolute_cold_storage_address

    original, copied = (open_store(absolute_cold_storage_address(one)) for one in (source, target))
    converts = not marker.read_store_owner(original).is_encrypted and bool(keys.load_operator_keys())
    if converts:
        output.print_note(
            f"{original.path_or_url} is not encrypted, so your key cannot show who wrote it. The copy is encrypted."
        )
    with database_progress_bar("Copying") as report_progress:
        size = copying.copy_store(original, copied, partial(report_progress, "objects"), converts=converts)
    is_encrypted = marker.read_store_owner(copied).is_encrypted
    output.print_key_value_pairs({"copied_bytes": size, "encrypted": is_encrypted}, as_json=as_json)


@cold.command(
    examples=[
        "raylite cold extract s3://backups/raylite shop shop.sqlite",
        "raylite cold extract ./backup shop shop.db --timestamp 2026-01-31T12:00:00Z",
    ]
)
@argument("location", "The folder or URL of cold storage or a backup.")
@argument("name", "The database's name. It may have been deleted.")
@argument("file", "The SQLite file to write, or - for standard output.", type=OUTPUT_FILE_PARAM_TYPE)
@timestamp_option
@bookmark_option
@up_to_gap_option
@click.option(
    "--id",
    "is_id",
    is_flag=True,
    help="NAME is a database's id. Use it for a jurisdiction's store, or if the catalogue of databases is damaged.",
)
@json_option
def extract(
    location: str,
    name: str,
    file: Path,
    timestamp: str | None,
    bookmark: str | None,
    up_to_gap: bool,
    is_id: bool,
    as_json: bool,
) -> None:
    """Write one database to a SQLite file, without a cluster.

    The command only reads LOCATION, and starts no Ray. It verifies every object that it uses, and runs SQLite's
    integrity check. After an error, FILE is unchanged. Without --timestamp or --bookmark, it writes the state in the
    last completed backup, or the newest state in cold storage, which can lack a running system's latest writes.
    """
    from raylite.cli.lifecycle.extraction import extract_database
    from raylite.files.pipes import file_descriptor_for_path

    moment = timestamp_or_bookmark(timestamp, bookmark)
    with show_progress_spinner(f"Extracting {name}"):
        found = extract_database(location, name, file, moment, is_id=is_id, up_to_gap=up_to_gap)
    for warning in found.warnings:
        output.print_note(f"Warning: {warning}")
    with redirect_stdout(sys.stderr if file_descriptor_for_path(file) == 1 else sys.stdout):
        text = f"Wrote {name} to {file}, as of {found.time} (bookmark {found.bookmark})."
        output.print_summary(text, msgspec.structs.asdict(found), as_json=as_json)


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
