"""Finds the data directory of this node."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

DEFAULT_DATA_DIRECTORY = "~/.raylite"


def node_data_directory(data_dir: str, virtual: Sequence[str] = ()) -> Path:
    """Return this node's data directory: `RAYLITE_DATA` if it is set, otherwise `data_dir`.

    The variable is ignored if regions are simulated on one node (`virtual`), because they share one directory.
    """
    override = "" if virtual else os.environ.get("RAYLITE_DATA", "")
    return Path(override or data_dir).expanduser()


def data_directory(data_dir: str | os.PathLike[str] | None) -> Path:
    """Return the absolute path of the data directory: `data_dir`, else `RAYLITE_DATA`, else `~/.raylite`."""
    return Path(data_dir or node_data_directory(DEFAULT_DATA_DIRECTORY)).expanduser().resolve()
