"""Sends a small database to a starting replica, which would need seven sequential requests to a distant bucket."""

from __future__ import annotations

import tempfile
from contextlib import closing
from pathlib import Path
from typing import Final

from raylite.actors.features.files.imports import take_snapshot
from raylite.actors.primary.opening import StartupRequestGate
from raylite.actors.primary.replicator import Replicator
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.actors.writer.writer import Writer
from raylite.protocol import limits
from raylite.protocol.replication import messages as m
from raylite.runtime.platform import threads
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_WRITER_WAIT_SECONDS: Final = 2.0


async def copy_database(
    request: m.DatabaseCopyRequest,
    gate: StartupRequestGate,
    replicator: Replicator,
    writer: Writer,
    generation: DatabaseFileGeneration,
) -> m.DatabaseCopyReply | None:
    """Return the committed state, unless the log continues the replica's file. Return None if it is too large."""
    if request.position.sequence and isinstance(
        await replicator.read_log_from_followers(request.position, 0), m.ReadChunksReply
    ):
        return m.DatabaseCopyReply(request.database_id, request.position)
    taken = await take_snapshot(gate, request.database_id, "", _WRITER_WAIT_SECONDS)
    with closing(taken.snapshot) as snapshot:
        if snapshot.size_bytes > limits.DATABASE_COPY_BYTES:
            return None
        file = await threads.run_in_thread(_read_file, snapshot, generation.directory.temp_file_folder)
    # A primary that takes the replica's file needs the keys. Only the writer's thread may read them.
    keys = await writer.run_maintenance(
        lambda: generation.idempotency_keys.copy_through(taken.bookmark.sequence).encode()
    )
    return m.DatabaseCopyReply(request.database_id, taken.bookmark, file, keys)


def _read_file(snapshot: Snapshot, folder: Path) -> bytes:
    with translate_temp_file_os_errors(folder):
        folder.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder) as own:
            snapshot.copy_byte_for_byte(path := Path(own, "copy"))
            return path.read_bytes()
