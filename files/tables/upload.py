"""Writes the file of encoded rows that a table load uploads to the primary.

See `raylite.protocol.features.table_load` for its format.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded
from raylite.protocol.features.table_load import CHUNK_LENGTH_FIELD_BYTES, BulkLoadTarget
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors


def append_row_chunks(path: Path, chunks: Iterable[bytes], check: Callable[[], None]) -> None:
    """Append encoded chunks of rows to the file that will be uploaded to the primary.

    `check` is called after each chunk, and may raise to stop the load.
    """
    with translate_temp_file_os_errors(path), path.open("ab") as file:
        for chunk in chunks:
            file.writelines((len(chunk).to_bytes(CHUNK_LENGTH_FIELD_BYTES), chunk))
            if file.tell() > limits.TRANSFER_BYTES:
                advice = "Load the data in several parts."
                raise LimitExceeded("the data to load", file.tell(), limits.TRANSFER_BYTES, "bytes", advice)
            check()


def append_table_metadata_trailer(path: Path, load: BulkLoadTarget) -> None:
    """Complete the upload file by appending the `BulkLoadTarget`, which names the target table and its columns."""
    encoded = msgspec.msgpack.encode(load)
    with translate_temp_file_os_errors(path), path.open("ab") as file:
        file.writelines((encoded, len(encoded).to_bytes(CHUNK_LENGTH_FIELD_BYTES)))
