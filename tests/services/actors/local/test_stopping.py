"""A service that stops waits for its threads, and leaves nothing open."""

import asyncio
import os
import threading
import zlib
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from tests.support.local_system import LocalSystem

from raylite.actors.core.entry_writer import LogEntryWriter, WalChunk
from raylite.actors.core.sending import SendAppend
from raylite.actors.follower.journal import Journal
from raylite.actors.primary.outbox import PeerOutbox, SharedWalReads
from raylite.actors.replica.file import ReplicaFile
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.generation import DatabaseFileGeneration, DatabaseFileReplay
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.replication.chunk import decode_header


def run(directory, case):
    async def main():
        system = LocalSystem(directory)
        await system.start()
        try:
            system.start_primary()
            await system.query("primary:shop", "CREATE TABLE t (n)")
            await system.end("primary:shop")
            await case(system)
        finally:
            await system.stop()

    asyncio.run(main())


class Pause:
    """Holds the threads that call a function until the test resumes them."""

    def __init__(self, monkeypatch, owner, name):
        self.reached, self.resume, self.done = (threading.Event() for _ in range(3))
        original = getattr(owner, name)

        def paused(*args, **kwargs):
            self.reached.set()
            assert self.resume.wait(30)
            try:
                self.result = original(*args, **kwargs)  # kept, so that the garbage collector closes nothing
                return self.result
            finally:
                self.done.set()

        monkeypatch.setattr(owner, name, paused)

    async def stop(self, system, actor, meanwhile=lambda: None):
        """Stop an actor while its thread is held. Return whether the stop waited for the thread."""
        assert await asyncio.to_thread(self.reached.wait, 30)
        stopping = asyncio.ensure_future(system.end(actor))
        _, pending = await asyncio.wait([stopping], timeout=0.2)
        meanwhile()
        self.resume.set()
        await stopping
        assert await asyncio.to_thread(self.done.wait, 30)
        return bool(pending)


def open_files():
    found = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            found.add(descriptor.readlink())
    return found


@pytest.mark.slow
def test_primary_stopped_during_replay_writes_into_no_other_file(tmp_path, monkeypatch):
    unrelated, descriptors = tmp_path / "unrelated", []

    def take_free_descriptors():
        descriptors.extend(os.open(unrelated, os.O_RDWR | os.O_CREAT) for _ in range(100))

    async def case(system):
        pause = Pause(monkeypatch, DatabaseFileReplay, "apply_chunk")
        system.start_primary()
        await pause.stop(system, "primary:shop", take_free_descriptors)

    run(tmp_path, case)
    for descriptor in descriptors:
        os.close(descriptor)
    assert unrelated.stat().st_size == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("actor", "owner", "name"),
    [
        ("primary:shop", DatabaseDirectory, "create_and_lock"),
        ("primary:shop", DatabaseFileGeneration, "take_over_previous_file"),
        ("primary:shop", PrimaryDatabaseFile, "__init__"),
        ("replica:shop:weur", DatabaseDirectory, "create_and_lock"),
        ("replica:shop:weur", ReplicaFile, "__init__"),
        ("follower:5", Journal, "open"),
    ],
)
def test_stop_during_start_waits_and_leaves_no_file_open(tmp_path, monkeypatch, actor, owner, name):
    async def case(system):
        before, pause = open_files(), Pause(monkeypatch, owner, name)
        if actor.startswith("primary"):
            system.start_primary()
        elif actor.startswith("replica"):
            system.start_replica("weur")
        else:
            system.start_follower(5)
        assert await pause.stop(system, actor)
        assert not [path for path in open_files() - before if path.is_relative_to(tmp_path)]

    run(tmp_path, case)


def test_cancelled_outbox_waits_for_the_thread_that_reads_the_wal(monkeypatch):
    pause = Pause(monkeypatch, WalChunk, "read_and_encode")
    start = empty_log_bookmark("shop")
    made = LogEntryWriter(1, start, 0, lambda: 0).create_empty_entry()
    encoded = made.encoded_bytes_or_wal_chunk
    in_wal = WalChunk(decode_header(encoded)[0], (), (), bytes, zlib.crc32(encoded))
    made = msgspec.structs.replace(made, encoded_bytes_or_wal_chunk=in_wal)
    window = SimpleNamespace(
        first_chunk_ordinal=0,
        chunks_in_range=lambda *_: [made],
        chunk_at_ordinal=lambda _: made,
    )

    async def main():
        tasks = []
        outbox = PeerOutbox(
            window, print, print, lambda work: tasks.append(asyncio.ensure_future(work)), SharedWalReads()
        )
        outbox.send_or_queue(SendAppend("follower:0", 1, start, 0, 1, made.position, start))
        assert await asyncio.to_thread(pause.reached.wait, 30)
        tasks[0].cancel()
        _, pending = await asyncio.wait(tasks, timeout=0.05)
        pause.resume.set()
        await asyncio.wait(tasks)
        assert pending

    asyncio.run(main())


def test_stopped_service_runs_no_new_task_and_can_be_stopped_again(tmp_path):
    async def case(system):
        follower = system.start_follower(5)
        await follower.endpoint()
        await follower.stop()
        with pytest.raises(asyncio.CancelledError):
            await follower.spawn(asyncio.sleep(0))
        await follower.stop()

    run(tmp_path, case)
