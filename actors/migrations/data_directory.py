"""Derives the facts that a data directory of format 1 does not record. The next start stores them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from raylite.protocol.system import SystemRecord
from raylite.protocol.versions import DATA_FORMAT_VERSION


def upgrade_system_record(record: SystemRecord, stored: Mapping[str, Any]) -> SystemRecord:
    """Return a record in the current format. `stored` is the JSON object that it was decoded from."""
    rebuilt = record.rebuilt
    if (
        rebuilt is not None and "former" not in stored["rebuilt"]
    ):  # only a recovery of format 1 lacks this key
        rebuilt = msgspec.structs.replace(rebuilt, piece_version=1)
    return msgspec.structs.replace(record, version=DATA_FORMAT_VERSION, rebuilt=rebuilt)


def is_copy_in_format_1(directory: Path, cold_address: str) -> bool:
    """Return whether a directory that records no inode is a copy, which inherits the original's cold folder."""
    original = Path(cold_address).parent
    return original.is_absolute() and original != directory and (original / "system.json").exists()
